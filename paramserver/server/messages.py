"""Converts between a dataclass and a protobuf message that has the same field names.

Fields may be numbers, strings, bytes, members of an IntEnum, or tuples of numbers.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from enum import IntEnum
from functools import cache
from typing import Any, get_origin, get_type_hints


def fill(message: Any, value: Any) -> None:
    """Copy the fields of the dataclass instance `value` into `message`."""
    message.SetInParent()  # Mark the message as present even if all its fields are zero.
    kind: Any = type(value)
    for name, convert in _fields(kind):
        if convert is tuple:
            getattr(message, name).extend(getattr(value, name))
        else:
            setattr(message, name, getattr(value, name))


def read(kind: Any, message: Any) -> Any:
    """Build an instance of the dataclass `kind` from `message`. Raises ValueError for an unknown enum value."""
    return kind(**{name: convert(getattr(message, name)) for name, convert in _fields(kind)})


@cache
def _fields(kind: Any) -> tuple[tuple[str, Callable[[Any], Any]], ...]:
    """Return each field's name, with the function that converts its protobuf value."""
    hints = get_type_hints(kind)
    enums = {name: hint for name, hint in hints.items() if isinstance(hint, type) and issubclass(hint, IntEnum)}
    special = enums | {name: tuple for name, hint in hints.items() if get_origin(hint) is tuple}
    return tuple((field.name, special.get(field.name, _as_it_is)) for field in fields(kind))


def _as_it_is(value: Any) -> Any:
    return value
