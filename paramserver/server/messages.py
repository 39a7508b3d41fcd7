"""Values whose protobuf message has the same fields under the same names, so that nobody writes these down twice.

Fields are numbers, texts, bytes, members of an IntEnum and tuples of numbers. Must not know: what any of them means.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import fields
from enum import IntEnum
from functools import cache
from typing import Any, get_origin, get_type_hints


def fill(message: Any, value: Any) -> None:
    """From the value, a dataclass."""
    message.SetInParent()  # also where all fields are zero
    kind: Any = type(value)
    for name, convert in _fields(kind):
        if convert is tuple:
            getattr(message, name).extend(getattr(value, name))
        else:
            setattr(message, name, getattr(value, name))


def read(kind: Any, message: Any) -> Any:
    """The value of that dataclass. Raises ValueError for a number that its enum does not have."""
    return kind(**{name: convert(getattr(message, name)) for name, convert in _fields(kind)})


@cache
def _fields(kind: Any) -> tuple[tuple[str, Callable[[Any], Any]], ...]:
    """Each name, and what makes the value of what the message holds."""
    hints = get_type_hints(kind)
    enums = {name: hint for name, hint in hints.items() if isinstance(hint, type) and issubclass(hint, IntEnum)}
    special = enums | {name: tuple for name, hint in hints.items() if get_origin(hint) is tuple}
    return tuple((field.name, special.get(field.name, _as_it_is)) for field in fields(kind))


def _as_it_is(value: Any) -> Any:
    return value
