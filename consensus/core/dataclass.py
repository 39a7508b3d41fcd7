"""A faster replacement for `dataclasses.dataclass`, for the hundreds of classes that a server defines at startup.

The standard decorator generates and compiles six methods for each frozen class, which took half of the CPU time of
startup. This decorator generates only `__init__`, and all classes share the other methods.

There is one difference. In production, frozen instances do not reject assignments, so they are as fast to create as
other instances. mypy still rejects such assignments because it sees the standard decorator, and tests reject them
through `ENFORCE_FROZEN`.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from operator import attrgetter
from typing import TYPE_CHECKING, Any

ENFORCE_FROZEN = False
"""Makes frozen instances reject assignments. It affects only classes that are defined after it is set, so tests set it
before their other imports.
"""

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
                # Keep pickles compatible with processes that do not set `ENFORCE_FROZEN`.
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
    # attrgetter reads all fields in one C call, but it does not return a tuple for a single field.
    values: Callable[[Any], tuple[Any, ...]]
    values = attrgetter(*names) if len(names) > 1 else lambda one: tuple(getattr(one, name) for name in names)

    def equal(self: Any, other: object) -> bool:
        return values(self) == values(other) if type(other) is type(self) else NotImplemented

    def hashed(self: Any) -> int:
        return hash(values(self))

    cls.__eq__ = vars(cls).get("__eq__", equal)
    cls.__hash__ = vars(cls).get("__hash__") or (hashed if frozen else None)
