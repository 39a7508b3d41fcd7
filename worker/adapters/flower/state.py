"""Captures and restores the state of a Flower strategy by inspecting its attributes.

Flower has no interface for saving a strategy. To make sure that no state is lost silently, every attribute must be a
value that can be restored with its exact types, a function, or a name in the user's `ignore` list. Any other attribute
raises an error. This module does not contact the servers.
"""

from __future__ import annotations

import enum
import functools
import inspect
import logging
import os
import random
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping, MutableMapping
from typing import Any, NamedTuple

import numpy as np
from flwr.app import ConfigRecord
from flwr.serverapp.strategy import Strategy

from paramserver.common.checksum import digest
from paramserver.errors import InvalidArgument
from paramserver.worker.adapters.flower.values import difference, dumps, loads

log = logging.getLogger("paramserver")


class _Slot(NamedTuple):
    """A reference to one attribute of a strategy, or to one entry of a `ConfigRecord`."""

    values: MutableMapping[str, Any]
    key: str
    factory: Any = None
    """The default factory, if the strategy's constructor set this attribute to a `defaultdict`.

    The factory is not serialized, so it may be any function.
    """

    def get(self) -> Any:
        value = self.values[self.key]
        if isinstance(value, np.random.Generator):
            return value.bit_generator.state
        if isinstance(value, np.random.RandomState):
            return value.get_state()
        if isinstance(value, random.Random):
            return value.getstate()
        if isinstance(value, os.PathLike | enum.Enum):
            return repr(value)
        if type(value) is defaultdict and self.factory and value.default_factory == self.factory:
            return dict(value)
        return value.state_dict() if _is_stateful(value) else value

    def set(self, stored: Any) -> None:
        value = self.values.get(self.key)
        if isinstance(value, np.random.Generator):
            value.bit_generator.state = stored
        elif isinstance(value, np.random.RandomState):
            value.set_state(stored)
        elif isinstance(value, random.Random):
            value.setstate(stored)
        elif _is_stateful(value):
            value.load_state_dict(stored)  # type: ignore[union-attr]
        else:
            self.values[self.key] = self._created(stored)

    def _created(self, stored: Any) -> Any:
        return defaultdict(self.factory, stored) if self.factory and type(stored) is dict else stored

    def check_types(self, path: str, data: bytes) -> None:
        """Raise InvalidArgument if restoring `data` would change the type of any part of the value."""
        if self.rebuilt:
            found = difference(self.get(), loads(data), path, copied=True)
        else:
            found = difference(self.values[self.key], self._created(loads(data)), path)
        if found:
            raise InvalidArgument(found, f"convert it to that type before you assign it, or {_hint(self.key)}")

    @property
    def rebuilt(self) -> str | None:
        """The value's type name if the value cannot be recreated from stored data, and otherwise None.

        After a restart, the strategy's constructor must create such a value again. Examples are random generators,
        paths and objects with `state_dict()`.
        """
        value = self.values.get(self.key)
        kinds = np.random.Generator | np.random.RandomState | random.Random | os.PathLike | enum.Enum
        return type(value).__name__ if isinstance(value, kinds) or _is_stateful(value) else None


def _is_stateful(value: Any) -> bool:
    return callable(getattr(value, "state_dict", None)) and callable(getattr(value, "load_state_dict", None))


def _is_code(value: Any) -> bool:
    return inspect.isroutine(value) or isinstance(value, type | functools.partial | logging.Logger)


def _mutable(value: Any) -> Iterator[Any]:
    if isinstance(value, list | set | MutableMapping) or hasattr(value, "__dlpack__"):
        yield value
    if isinstance(value, dict | list | tuple):
        for one in value.values() if isinstance(value, dict) else value:
            yield from _mutable(one)


class StrategyState:
    """Tracks the attributes of a strategy. Create it before the first round.

    An attribute that keeps its initial value is treated as a setting. Its value is not stored, so the user can change
    it when resuming the run.
    """

    def __init__(self, strategy: Strategy, configs: Mapping[str, ConfigRecord], ignore: Collection[str]) -> None:
        """Record the initial attributes. Raises InvalidArgument for an attribute that cannot be stored."""
        self._strategy, self._configs, self._ignore = strategy, configs, ignore
        self._factories: dict[str, Any] = {}
        self._factories = {
            path: getattr(slot.values[slot.key], "default_factory", None) for path, slot in self._slots()
        }
        self._places = {path: (self._owner(slot), slot.key) for path, slot in self._slots()}
        self._initial = {path: digest([data]) for path, data in self._encoded()}
        self._rebuilt = {path: slot.rebuilt for path, slot in self._slots()}
        self._changed: set[str] = set()
        self._code = self._functions()
        self._shared = self._shared_objects()

    @property
    def kind(self) -> str:
        """The class names of the strategy and of the strategies that it wraps, such as "Wrapper of FedAvg"."""
        return " of ".join(type(one).__name__ for _, one in _nested("strategy", self._strategy))

    def _owners(self) -> dict[str, MutableMapping[str, Any]]:
        return {path: vars(one) for path, one in _nested("strategy", self._strategy)} | dict(self._configs)

    def _owner(self, slot: _Slot) -> str:
        return next(path for path, values in self._owners().items() if values is slot.values)

    def _slots(self) -> Iterator[tuple[str, _Slot]]:
        for path, values in self._owners().items():
            for key, value in values.items():
                if key not in self._ignore and not isinstance(value, Strategy) and not _is_code(value):
                    name = f"{path}[{key!r}]" if path in self._configs else f"{path}.{key}"
                    yield name, _Slot(values, key, self._factories.get(name))

    def _encoded(self) -> Iterator[tuple[str, bytes]]:
        for path, slot in self._slots():
            try:
                yield path, dumps(slot.get(), path)
            except InvalidArgument as error:
                raise InvalidArgument(error.cause, _hint(slot.key)) from None

    def _attributes(self) -> Iterator[tuple[str, Any]]:
        for path, values in self._owners().items():
            yield from ((f"{path}.{key}", value) for key, value in values.items() if key not in self._ignore)

    def _functions(self) -> dict[str, Any]:
        return {path: value for path, value in self._attributes() if _is_code(value)}

    def _shared_objects(self) -> dict[int, tuple[Any, bytes, str]]:
        """Find the mutable objects that the attributes refer to more than once.

        The result maps the `id` of each object to the object, its digest, and the names of two attributes that contain
        it.
        """
        first: dict[int, str] = {}
        shared = {}
        for path, value in self._attributes():
            for one in _mutable(value):
                if id(one) in first:
                    shared[id(one)] = one, digest([dumps(one, path)]), f"{first[id(one)]} and {path}"
                first.setdefault(id(one), path)
        return shared

    def _check_identities(self) -> None:
        """Raise InvalidArgument if a function attribute has changed, or if a shared object was modified in place.

        A restart could not reproduce either case. After a restart, functions come from the strategy's constructor, and
        each attribute is restored as a separate copy.
        """
        code, before, self._shared = self._functions(), self._shared, self._shared_objects()
        for path in code | self._code:
            if code.get(path) != self._code.get(path):
                raise InvalidArgument(
                    f"{path} is a function that changed during the run", "store a name or number instead"
                )
        for key in before.keys() & self._shared.keys():
            if before[key][1] != self._shared[key][1]:
                cause = f"{self._shared[key][2]} share an object that is modified in place"
                raise InvalidArgument(cause, "keep it in one attribute, because a restart restores separate copies")

    def capture(self) -> dict[str, Any]:
        """Return the state to store with a round. Raises InvalidArgument for an attribute that cannot be stored."""
        slots, changed = dict(self._slots()), []
        for path, data in self._encoded():
            if path in self._changed or digest([data]) != self._initial.get(path):
                slot = slots[path]
                fixed = isinstance(slot.values[slot.key], os.PathLike | enum.Enum)
                if fixed or slot.rebuilt != self._rebuilt.get(path):
                    kind = slot.rebuilt or self._rebuilt[path]
                    raise InvalidArgument(
                        f"{path} was assigned during the run, and a {kind} cannot be recreated",
                        f"assign it only in the constructor, or {_hint(slot.key)}",
                    )
                slot.check_types(path, data)
                self._changed.add(path)
                changed.append((path, self._owner(slot), slot.key, data))
        self._check_identities()
        generators = {"python": random.getstate(), "numpy": np.random.get_state()}
        deleted = [place for path, place in self._places.items() if path not in slots]
        return {"initial": self._initial, "changed": changed, "deleted": deleted, **generators}

    def other_settings(self, stored: Mapping[str, Any]) -> list[str]:
        """Return the names of the attributes whose initial values differ from those of the stored run.

        Only numbers, strings and None are compared. Arrays and random generators are often not seeded, so they would
        always differ.
        """
        plain = (path for path, slot in self._slots() if isinstance(slot.values[slot.key], int | float | str | None))
        return [path for path in plain if self._initial[path] != stored["initial"].get(path, self._initial[path])]

    def restore(self, stored: Mapping[str, Any]) -> None:
        owners = self._owners()
        for path, owner, key, data in stored["changed"]:
            if key not in self._ignore:
                _Slot(owners[owner], key, self._factories.get(path)).set(loads(data))
                self._changed.add(path)
        for owner, key in stored.get("deleted", ()):
            if key not in self._ignore:
                owners[owner].pop(key, None)
        for path in sorted(self._initial.keys() & stored["initial"].keys()):
            if self._initial[path] == stored["initial"][path]:
                continue
            if path not in self._changed:
                log.warning("%s differs from the stored run; the run continues with the new value", path)
            # Objects that the constructor recreates, such as an unseeded generator or a new module, start with a
            # different value in every process. Do not warn about them.
            elif self._rebuilt[path] is None:
                log.warning("%s has a new initial value, which is ignored because the run has changed it", path)
        random.setstate(stored["python"])
        np.random.set_state(stored["numpy"])


def _hint(key: str) -> str:
    return f"give it state_dict() and load_state_dict(); if it holds no training state, pass ignore=[{key!r}]"


def _nested(path: str, strategy: Strategy) -> Iterator[tuple[str, Strategy]]:
    yield path, strategy
    for key, value in vars(strategy).items():
        if isinstance(value, Strategy):
            yield from _nested(f"{path}.{key}", value)
