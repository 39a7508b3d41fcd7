"""Turns containers and home-made objects into plain data, and restores them in place.

A tensor or container may be shared with the script's own variables, which then need it to be restored in place. It may
also be a batch that is a view of the data set, which restoring in place would corrupt. The first job shows which
applies: an item is *kept* if it is still the object that was there at the start, and only kept items are overwritten.

Any other value, such as a file, a function or a module, cannot be created from a version. It must exist from the start.
"""

from __future__ import annotations

import argparse
import collections
import copy
import datetime
import enum
import functools
import io
import logging
import random
import sys
from collections.abc import Callable, Collection, Iterator, Mapping, MutableMapping
from types import FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from paramserver.errors import InvalidArgument
from paramserver.worker import plain_data
from paramserver.worker.device.caller import is_cupy
from paramserver.worker.tracking import missing
from paramserver.worker.tracking.arrays import fits, is_tensor, is_torch, overwrite
from paramserver.worker.tracking.nested import extended

log = logging.getLogger("paramserver")

OBJECT = "paramserver.object"
"""The key that marks the stored form of a value that is not plain data."""
_TIME = "paramserver.time"  # The key for the owner and the text of a datetime, which a restart only compares.
_USE_FLOAT = "keep a time as a float, such as time.time()"
_NEEDED = "paramserver.needed"  # The key that marks a lost value which holds progress.
KEEP_OR_DESCRIBE = "keep the value that it had at the start, or give its owner state_dict() and load_state_dict()"
NAMESPACES = (SimpleNamespace, argparse.Namespace)
HOST_GENERATORS = (np.random.Generator, np.random.RandomState, random.Random)
_SCALARS = (type(None), bool, int, float, str, bytes, np.generic)
_SEQUENCES = (list, tuple, collections.deque)
_WITHOUT_STATE = ("logging", "threading", "multiprocessing", "concurrent", "queue", "pathlib", "paramserver.")
"""The modules whose objects are tools of a script, and not a part of its state."""
_PACKED_FROM = 64
"""Longer sequences of records are stored as one value, because each separate tensor has a fixed cost."""


def has_state_dict(target: Any) -> bool:
    try:
        return all(callable(getattr(target, name, None)) for name in ("state_dict", "load_state_dict"))
    except KeyError:  # Some configuration objects look up their attributes in a dict.
        return False


def accessors(target: Any) -> tuple[Callable[[], Any], Callable[[Any], object]] | None:
    """Return the functions that get and set the state of an object that provides them."""
    if is_torch(target, "Generator"):
        return target.get_state, target.set_state
    if isinstance(target, np.random.Generator):
        return lambda: target.bit_generator.state, lambda state: setattr(target.bit_generator, "state", state)
    if isinstance(target, np.random.RandomState):
        return lambda: target.get_state(legacy=False), target.set_state
    if isinstance(target, random.Random):
        return target.getstate, target.setstate
    if type(target).__module__.startswith("cupy.random"):
        raise InvalidArgument(
            f"the state of CuPy's {type(target).__name__} cannot be read, so a restart could not restore it",
            "draw with a NumPy generator, or seed CuPy's generator from the rank and the step in each iteration",
        )
    if has_state_dict(target) and not isinstance(target, type):
        return target.state_dict, lambda state: target.load_state_dict(_with_metadata(state, target))
    if isinstance(target, io.IOBase) and not target.closed and target.seekable() and not target.writable():
        return target.tell, target.seek
    return None


def _with_metadata(state: Any, target: Any) -> Any:
    """Give the state dicts of modules their `_metadata` again, which has the version of each layer."""

    def ordered(value: Any, path: str) -> Iterator[tuple[str, Any]]:
        if isinstance(value, collections.OrderedDict):
            yield path, value
        items = value.items() if isinstance(value, Mapping) else enumerate(value) if type(value) is list else ()
        for key, item in items:
            yield from ordered(item, extended(path, key)) if isinstance(item, Mapping | list) else ()

    if stored := dict(ordered(state, "")):
        for path, current in ordered(target.state_dict(), ""):
            if path in stored and hasattr(current, "_metadata"):
                stored[path]._metadata = current._metadata
    return state


def is_home_made(target: Any) -> bool:
    """Return whether the state of an object is in its attributes."""
    special = isinstance(target, type | ModuleType | enum.Enum | io.IOBase | FunctionType | MethodType)
    special = special or isinstance(target, functools.partial) or is_torch(target, "utils.data.DataLoader")
    return hasattr(target, "__dict__") and not special and not type(target).__module__.startswith(_WITHOUT_STATE)


class Encoder:
    """Converts one value to plain data. Tensors and arrays are not copied."""

    def __init__(
        self,
        name: str,
        others: Collection[int] | None = None,
        known: Mapping[str, Any] | None = None,
        *,
        cupy: bool = False,
    ) -> None:
        """`others` has the IDs of objects that are stored separately, and `known` is `fixed` at the start.

        `cupy` tells whether the caller is the plain client, which stores CuPy arrays and more types of NumPy arrays.
        """
        self._cupy = cupy
        self._name, self._others, self._known, self._open = name, others or (), known, set[int]()
        self._partial = others is not None  # Otherwise the value is a state dict, which must be complete.
        self.items: dict[str, Any] = {}
        """Everything but the scalars and the contents of packed sequences, by path."""
        self.fixed: dict[str, Any] = {}
        """The values that a restart cannot create, by path."""
        self.lost: list[str] = []
        """A description of each of those that a restart would lack."""
        self.needed: list[str] = []
        """The entries of `lost` whose values hold progress."""

    def encode(self, value: Any, path: str = "", *, owned: bool = False) -> Any:
        """`owned` is True within a home-made object, whose constant attributes need not be storable."""
        if isinstance(value, _SCALARS) and not isinstance(value, enum.Enum):
            return value
        self.items[path] = value
        mapped = isinstance(value, np.memmap) and value.filename is not None
        if id(value) in self._open or (owned and (id(value) in self._others or mapped)):
            return self._constant(value, path)
        self._open.add(id(value))
        try:
            return self._encode(value, path, owned)
        finally:
            self._open.remove(id(value))

    def _exists(self, value: Any, path: str, same: Callable[[Any], bool]) -> bool:
        """Return whether the script had this value at the start, or one for which `same` is true."""
        self.fixed[path], before = value, value if self._known is None else self._known.get(path)
        if not (found := before is value or (type(before) is type(value) and same(before))):
            hint = f" ({_USE_FLOAT})" if isinstance(value, datetime.date) else ""
            self._lose(value, f"{path!r} of {self._name} is a new {type(value).__name__}{hint}")
        return found

    def _lose(self, value: Any, cause: str) -> None:
        self.lost.append(cause)
        if _holds_progress(value):
            self.needed.append(cause)

    def _lost(self, value: Any) -> Any:
        return {OBJECT: "unchanged", "lost": self._name} | ({_NEEDED: True} if _holds_progress(value) else {})

    def _constant(self, value: Any, path: str) -> Any:
        exists = self._exists(value, path, lambda one: not hasattr(one, "__array__") and (one == value) is True)
        if exists and self._partial and isinstance(value, datetime.date):
            return {OBJECT: "unchanged", _TIME: (self._name, str(value))}
        return {OBJECT: "unchanged"} if exists else self._lost(value)

    def _encode(self, value: Any, path: str, owned: bool) -> Any:
        if is_tensor(value) or (self._cupy and is_cupy(value)):
            return value
        if self._cupy and isinstance(value, np.ndarray) and not (owned and value.dtype.hasobject):
            return value  # It may change in place, so it must not pass as a constant if its type cannot be stored.
        if own := accessors(value):
            if isinstance(value, io.IOBase) and "lost" in (constant := self._constant(value, path)):
                return constant
            if not isinstance(value, HOST_GENERATORS):
                self._exists(value, path, lambda one: id(one) not in self._others)
            return {OBJECT: "state", "state": own[0]()}
        if isinstance(value, Mapping) and all(map(_is_plain, value)):
            items = {key: self.encode(value[key], extended(path, key), owned=owned) for key in value}
            kind: Any = type(value)
            return kind(items) if kind in (collections.Counter, collections.OrderedDict) else items
        if isinstance(value, _SEQUENCES):
            return self._sequence(value, path, owned)
        if (isinstance(value, set | frozenset) and _is_plain(value)) or (
            isinstance(value, np.ndarray) and value.dtype.kind in "biufc"
        ):
            return value
        if is_home_made(value) and not isinstance(value, Mapping):
            fields = {key: self.encode(one, extended(path, key), owned=True) for key, one in vars(value).items()}
            return {OBJECT: "attributes", "class": _class_name(value), "fields": fields}
        module, is_file = type(value).__module__, isinstance(value, io.IOBase)
        is_log = is_file and (value.closed or value.writable())
        # A pipe leads to the state of another process.
        mutable = module == "multiprocessing.connection" or isinstance(value, Iterator | Mapping | set)
        if owned or self._partial:
            if is_log or (module.startswith(_WITHOUT_STATE) and "pathlib" not in module and not mutable):
                return {OBJECT: "unchanged"}
            replaced = self._known is not None and self._known.get(path) is not value
            if is_file or not (mutable or ((replaced or not owned) and _is_plain(value))):
                return self._constant(value, path)
        if _is_plain(value):
            return value
        self._lose(value, cause := f"{path!r} of {self._name} is a {type(value).__name__}")
        if self._partial:
            return self._lost(value)
        raise InvalidArgument(f"{cause}, which cannot be stored", f"use {plain_data.SUPPORTED}")

    def _sequence(self, value: Any, path: str, owned: bool) -> Any:
        if hasattr(value, "_fields"):
            fields = self.encode(value._asdict(), path, owned=owned)
            return {OBJECT: "tuple", "class": _class_name(value), "fields": fields}
        if all(type(one) in (int, float, str) for one in value):
            return copy.copy(value)
        packs = len(value) > _PACKED_FROM or isinstance(value, collections.deque)
        outer, self.items = self.items, {} if packs else self.items
        items = [self.encode(one, extended(path, at), owned=owned) for at, one in enumerate(value)]
        self.items = outer
        if isinstance(value, collections.deque):
            items = collections.deque(items, value.maxlen)  # type: ignore[assignment]
        if packs and (owned or (isinstance(items[0], dict) and OBJECT in items[0])):
            return {OBJECT: "packed", "data": plain_data.dumps(items, self._name, sys.maxsize, devices=True)}
        return tuple(items) if isinstance(value, tuple) else items


def _holds_progress(value: Any) -> bool:
    """Return whether a value has trained state or a position in the data, unlike a path, a time or a function."""
    if type(value).__module__.startswith("paramserver."):  # A pass over a tracked loader is restored with that loader.
        return False
    return has_state_dict(value) or isinstance(value, Iterator | np.memmap)


def _is_plain(value: Any) -> bool:
    try:
        return type(value) in (int, str) or bool(plain_data.dumps(value, "", sys.maxsize))
    except InvalidArgument:
        return False


def _class_name(value: Any) -> str:
    return f"{type(value).__module__}:{type(value).__qualname__}"


def _class(name: str) -> type | None:
    """Find a class among the modules that the script has imported. Nothing is imported or called."""
    module, _, path = name.partition(":")
    found: Any = sys.modules.get(module)
    for word in path.split("."):
        found = getattr(found, "__dict__", {}).get(word)
    return found if isinstance(found, type) else None


def restore(current: Any, stored: Any, kept: Collection[str], path: str = "") -> Any:
    """Return the value that `Encoder` turned into `stored`. It is `current` itself if that is kept or is an object."""
    if isinstance(stored, _SCALARS):
        return stored
    if isinstance(stored, Mapping) and OBJECT in stored:
        return _restore_object(current, stored, kept, path)
    in_place = not path or path in kept
    if isinstance(stored, Mapping):
        return _restore_mapping(current if isinstance(current, dict) else type(stored)(), stored, kept, path)
    if isinstance(stored, _SEQUENCES):
        before = list(current) if isinstance(current, _SEQUENCES) else []
        pairs = enumerate(zip(stored, before + [None] * len(stored), strict=False))
        items = [restore(old, one, kept, extended(path, at)) for at, (one, old) in pairs]
        if in_place and isinstance(current, list | collections.deque):
            current.clear()
            current.extend(items)
            return current
        return collections.deque(items, stored.maxlen) if isinstance(stored, collections.deque) else type(stored)(items)
    if in_place and isinstance(current, set):
        current.clear()
        current.update(stored)
        return current
    if in_place and fits(current, stored):
        overwrite(current, stored)
        return current
    return stored


def _restore_mapping(current: Any, stored: Mapping[Any, Any], kept: Collection[str], path: str) -> Any:
    target: MutableMapping[Any, Any] = current if not path or path in kept else copy.copy(current)
    # A defaultdict creates the missing containers, which may be defaultdicts too.
    old = target.__getitem__ if getattr(target, "default_factory", None) else target.get
    items = {key: restore(old(key), one, kept, extended(path, key)) for key, one in stored.items()}
    items = {key: one for key, one in items.items() if key in target or one is not None or stored[key] is None}
    target.clear()
    for key, one in items.items():
        target[key] = one
    return target


def _restore_object(current: Any, stored: Mapping[str, Any], kept: Collection[str], path: str) -> Any:
    kind = stored[OBJECT]
    if kind == "unchanged":
        if _NEEDED in stored:
            missing.reject(f"{path!r} of {stored['lost']} was not stored, so it cannot be restored", KEEP_OR_DESCRIBE)
        if "lost" in stored:
            log.warning("%r of %s was replaced before this restart, and is not restored", path, stored["lost"])
        elif _TIME in stored and stored[_TIME][1] != str(current):
            log.warning("%r of %s was %s before the restart, and is not restored; %s", path, *stored[_TIME], _USE_FLOAT)
        return current
    if kind == "packed":
        return restore(current, plain_data.loads(stored["data"], existing), {path} & set(kept), path)
    if kind == "state":
        if (own := accessors(current := _generator(stored["state"]) if current is None else current)) is None:
            if not is_tensor(stored["state"]):  # That is the state of a random number generator.
                missing.reject(f"{path!r} does not exist yet, so it cannot be restored", "create it before the run")
            log.warning("%r does not exist yet, so it is not restored; create it before the run", path)
        else:
            own[1](stored["state"])
        return current
    found, same = _class(stored["class"]), _class_name(current) == stored["class"]
    if kind == "tuple":
        fields = restore(current._asdict() if same else None, stored["fields"], kept, path or "()")
        usable = found is not None and getattr(found, "_fields", None) == tuple(fields)
        found = type(current) if same else found if usable else collections.namedtuple("Record", fields, rename=True)
        return tuple.__new__(found, fields.values())  # type: ignore[arg-type]
    if not same and path:
        current = SimpleNamespace() if found is None else object.__new__(found)
    elif path and path not in kept:
        current = copy.copy(current)  # Another variable may refer to the object that the script has replaced.
    for key, one in stored["fields"].items():
        if key in vars(current) or not (isinstance(one, Mapping) and one.get(OBJECT) == "unchanged"):
            vars(current)[key] = restore(vars(current).get(key), one, kept, extended(path, key))
    return current


def _generator(state: Any) -> Any:
    """Return a new NumPy or Python generator that accepts this state, or None."""
    if isinstance(state, dict) and (kind := _class(f"numpy.random:{state.get('bit_generator')}")):
        return (np.random.RandomState if "has_gauss" in state else np.random.Generator)(kind())
    return random.Random() if isinstance(state, tuple) and state[:1] == (random.Random.VERSION,) else None


def existing(device: str) -> str:
    """A restarted rank may have another GPU."""
    import torch

    return device.partition(":")[0] if torch.cuda.is_available() else "cpu"
