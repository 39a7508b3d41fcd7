"""Converts between a dataclass and a protobuf message by matching the names of their fields.

    message = build(pb.Shard, shard)
    shard = read(ShardRecord, message)

A field's type hint selects its conversion:

    number, str, bytes, IntEnum    a scalar field
    dataclass                      a nested message
    X | None                       a field that may be absent
    tuple[X, ...], frozenset[X]    a repeated field; a set is written in sorted order
    tuple[tuple[A, B], ...]        a repeated message whose fields are A and B, in this order
    Annotated[X, ProtoName("y")]   the field is called "y" in the message

If a field has any other type, pass its value as a keyword argument. If the message lacks a field of the dataclass, the
conversion raises `AttributeError`, so no field is dropped silently. The frames of a step (`frames.py`) are converted by
hand, because they are on the hot path.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import fields, is_dataclass
from enum import IntEnum
from functools import cache, partial
from types import UnionType
from typing import Annotated, Any, NamedTuple, get_args, get_origin, get_type_hints


class ProtoName(NamedTuple):
    """The name of a field in the protobuf message, if it differs from the name in the dataclass."""

    name: str


class _Field(NamedTuple):
    name: str
    proto_name: str
    container: Any
    """The outer type, such as `tuple` or `UnionType`, or None for a single value."""
    item: Any
    """The type of the value, or of the container's items."""
    convert: Callable[[Any], Any] | None
    """Converts one item from protobuf. It is None if the item needs no conversion."""


def build[T](kind: Callable[..., T], value: Any, /, **given: Any) -> T:
    """Return a message of type `kind` with the fields in `given`, and the remaining fields of the dataclass `value`."""
    message = kind(**given)
    fill(message, value, skip=given)
    return message


def fill(message: Any, value: Any, *, skip: Container[str] = ()) -> None:
    """Copy the fields of the dataclass instance `value` into `message`, except for those in `skip`."""
    message.SetInParent()  # Mark the message as present even if all its fields are zero.
    kind: Any = type(value)
    for name, proto_name, container, item, _ in _fields(kind):
        if proto_name in skip or (held := getattr(value, name)) is None:
            continue
        if container in (tuple, frozenset):
            _extend(getattr(message, proto_name), item, sorted(held) if container is frozenset else held)
        elif is_dataclass(item):
            fill(getattr(message, proto_name), held)
        else:
            setattr(message, proto_name, held)


def read[T](kind: Callable[..., T], message: Any, /, **given: Any) -> T:
    """Return the dataclass `kind` with the fields in `given`, and the remaining fields from `message`.

    Raises `ValueError` for an unknown enum value.
    """
    for name, proto_name, container, _, convert in _fields(kind):
        if name in given:
            continue
        held = getattr(message, proto_name)
        if container in (tuple, frozenset):
            given[name] = container(held if convert is None else map(convert, held))
        elif container is UnionType and not message.HasField(proto_name):
            given[name] = None
        elif container in (None, UnionType):
            given[name] = held if convert is None else convert(held)
        else:
            raise TypeError(f"cannot convert the field {name!r} of {kind}; pass it as a keyword argument")
    return kind(**given)


def _extend(repeated: Any, item: Any, values: Any) -> None:
    if is_dataclass(item):
        for value in values:
            fill(repeated.add(), value)
    elif get_origin(item) is tuple:
        for row in values:
            message = repeated.add()
            for field, value in zip(message.DESCRIPTOR.fields, row, strict=True):
                setattr(message, field.name, value)
    else:
        repeated.extend(values)


@cache
def _fields(kind: Any) -> tuple[_Field, ...]:
    hints, found = get_type_hints(kind, include_extras=True), []
    for field in fields(kind):
        hint, renamed = hints[field.name], ProtoName(field.name)
        if get_origin(hint) is Annotated:
            hint, renamed = get_args(hint)
        container = get_origin(hint)
        item = hint if container is None else get_args(hint)[0]
        found.append(_Field(field.name, renamed.name, container, item, _converter(item)))
    return tuple(found)


def _converter(item: Any) -> Callable[[Any], Any] | None:
    if get_origin(item) is tuple:
        return lambda message: tuple(getattr(message, field.name) for field in message.DESCRIPTOR.fields)
    if isinstance(item, type) and is_dataclass(item):
        return partial(read, item)
    return item if isinstance(item, type) and issubclass(item, IntEnum) else None
