"""`dataclass` as in the standard library, for the hundreds of classes that a server makes each time it starts.

For each frozen class the standard decorator writes the source of six methods and compiles it, which was half of the CPU
time of a start. Here that is done for `__init__` alone; the other methods are functions that all classes share.

One difference: in production nothing rejects an assignment to a frozen value, so it is created as fast as any other.
mypy rejects such assignments, because it takes this for the standard decorator, and so do tests (`ENFORCE_FROZEN`).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Any

ENFORCE_FROZEN = False
"""Tests set this before their other imports. It applies to classes that are defined afterwards."""

if TYPE_CHECKING:
    from dataclasses import dataclass as dataclass
else:

    def dataclass(cls=None, /, *, frozen=False, eq=True, order=False, **options):
        def made(cls):
            cls = dataclasses.dataclass(
                cls, repr=False, eq=order, order=order, frozen=frozen and ENFORCE_FROZEN, **options
            )
            cls.__repr__ = vars(cls).get("__repr__", _repr)
            if frozen and ENFORCE_FROZEN and options.get("slots"):
                # Processes that do not enforce it must be able to exchange pickles with this one.
                cls.__getstate__, cls.__setstate__ = object.__getstate__, _set_slots
            if eq:
                _compare_by_value(cls, frozen)
            return cls

        return made if cls is None else made(cls)


def _set_slots(self: Any, state: tuple[Any, dict[str, Any]]) -> None:
    for name, value in state[1].items():
        object.__setattr__(self, name, value)


def _repr(self: Any) -> str:
    shown = [f"{one.name}={getattr(self, one.name)!r}" for one in dataclasses.fields(self) if one.repr]
    return f"{type(self).__qualname__}({', '.join(shown)})"


def _compare_by_value(cls: Any, frozen: bool) -> None:
    names = [one.name for one in dataclasses.fields(cls) if one.compare]
    # attrgetter takes all fields in one call in C, but of a single one it makes no tuple.
    values: Callable[[Any], tuple[Any, ...]]
    values = attrgetter(*names) if len(names) > 1 else lambda one: tuple(getattr(one, name) for name in names)

    def equal(self: Any, other: object) -> bool:
        return values(self) == values(other) if type(other) is type(self) else NotImplemented

    def hashed(self: Any) -> int:
        return hash(values(self))

    cls.__eq__ = vars(cls).get("__eq__", equal)
    cls.__hash__ = vars(cls).get("__hash__") or (hashed if frozen else None)
