"""Stores the changed attributes of a module's layers, which its state dict lacks.

A flag or a size may record a set-up that a version cannot contain, such as a new loss module. Attributes that changed
together are therefore restored together or not at all. A value that every step changes is no part of a set-up.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping
from functools import cache
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.resume.values import existing, restore
from paramserver.worker.adapters.pytorch.resume.variables import attribute_mark, is_installed
from paramserver.worker.adapters.pytorch.run.state.changes import Change, other_settings
from paramserver.worker.api import plain_data
from paramserver.worker.errors import InvalidArgument

log = logging.getLogger("paramserver")

_LAYER_BYTES, _ACTIVATION_BYTES, _OBSERVED_STEPS = 16 << 20, 1 << 20, 8


class Attributes:
    """Identifies an attribute by its full name, such as `net.head.scale`."""

    def __init__(self, label: str, layers: Mapping[str, torch.nn.Module], others: set[int]) -> None:
        self._layers = {path: (f"{label}.{path}." if path else f"{label}.", one) for path, one in layers.items()}
        self._others, self._steps, self._expected = others, 0, dict[str, bytes]()
        self._moved, self._every_step, self._replaced, self._warned = (set[str]() for _ in range(4))
        self._changed: dict[str, set[str]] = {}
        """For each attribute whose data has changed, the attributes that changed with it the first time."""
        values, self._marks, self._objects = self._read()
        self._ids = {name: id(one) for name, one in values.items()}
        self._initial = other_settings({name: one for name, one in values.items() if not isinstance(one, Mapping)})

    def _read(self) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
        values = {at + key: one for at, layer in self._layers.values() for key, one in _attributes(layer).items()}
        keys = [key for key in _standard() if key.endswith(("_modules", "ward_hooks", "ward_pre_hooks"))]
        parts = {at + key: vars(layer).get(key) for at, layer in self._layers.values() for key in keys}
        marks = {name: attribute_mark(one, self._others) for name, one in values.items()}
        return values, marks, {name: own for name, one in (values | parts).items() if (own := _objects(one))}

    def _look(self) -> None:
        _, marks, now = self._read()
        changed = {name for name, one in marks.items() if one != self._marks.get(name)}
        replaced = {name for name in now | self._objects if [*now.get(name, ())] != [*self._objects.get(name, ())]}
        self._changed = dict.fromkeys(changed, changed | replaced) | self._changed
        self._moved, self._replaced = self._moved | changed | replaced, self._replaced | replaced
        self._marks, self._objects = marks, now

    def step_ended(self) -> None:
        """Note what each of the first steps changes, and name what the first step has not recreated."""
        self._steps += 1
        if self._steps <= _OBSERVED_STEPS:
            self._look()
            expected, self._expected, moved, self._moved = self._expected, {}, self._moved, set()
            same = {name for name in moved if expected.get(name) in (b"", self._digest(name))}
            self._warn("has", expected.keys() - same)
            self._every_step = self._every_step & moved if self._steps > 1 else moved
            if self._steps == _OBSERVED_STEPS:
                self._warn("would", self._every_step.intersection(self.get()["reset"]))

    def _digest(self, name: str) -> bytes:
        return digest([repr(self._marks.get(name)).encode()])

    def _warn(self, verb: str, names: Iterable[str]) -> None:
        if new := sorted(set(names) - self._warned):
            self._warned.update(new)
            message = "a restart %s reset %s; Run stores only plain attributes of up to 16 MiB per layer, so "
            log.warning(message + "register a buffer, or define get_extra_state()", verb, ", ".join(new))

    def get(self) -> dict[str, Any]:
        self._look()
        stored: dict[str, Any] = {}
        running = self._every_step if self._steps > 1 else set()
        reset = dict.fromkeys(self._replaced.difference(self._changed, running), b"")
        for path, (at, layer) in reversed(self._layers.items()):  # A layer may set up the layers within it.
            values = {key: one for key, one in _attributes(layer).items() if at + key in self._changed}
            lost = {name for name in reset if name.startswith(at)} - running
            own = {key: one for key, one in values.items() if at + key in running or not lost & self._changed[at + key]}
            kept = [key for key, one in own.items() if id(one) == self._ids.get(at + key)]
            try:
                record = own, kept, [key for key in own if key not in vars(layer)]
                stored |= {path: plain_data.dumps(record, "", _LAYER_BYTES, devices=True)} if own else {}
            except InvalidArgument:
                own = {}
            for key in values.keys() - own.keys():  # One step need not refill every entry of a cache.
                reset[at + key] = b"" if isinstance(values[key], dict) else self._digest(at + key)
        initial = {name: one for name, one in self._initial.items() if name in self._changed}
        return {"attributes": stored, "reset": dict(sorted(reset.items())), "initial": initial}

    def load(self, facts: Mapping[str, Any]) -> None:
        self._expected |= facts.get("reset", {})
        for path in facts.get("attributes", {}).keys() & self._layers.keys():
            at, layer = self._layers[path]
            values, kept, buffers = plain_data.loads(facts["attributes"][path], existing)
            for key, one in values.items():
                if (name := at + key) in self._initial and name in facts.get("initial", ()):
                    Change(at[:-1], key, facts["initial"][name], self._initial[name]).report_undone(one)
                value = restore(getattr(layer, key, None), one, kept, key)
                layer.register_buffer(key, value, False) if key in buffers else vars(layer).update({key: value})
                self._ids[name] = id(value) * (key in kept)
                self._changed.setdefault(name, set())


@cache
def _standard() -> frozenset[str]:
    return frozenset(vars(torch.nn.Module()))


def _attributes(layer: torch.nn.Module) -> dict[str, Any]:
    """Return what the state dict lacks. A private attribute counts only if the script's own classes use it."""
    functions = (one for kind in type(layer).__mro__ if not is_installed(kind) for one in vars(kind).values())
    named = {name for one in functions if hasattr(one, "__code__") for name in one.__code__.co_names}
    # Weight normalization, spectral normalization and pruning compute `weight` from `weight_v` or `weight_orig`.
    derived = {name.removesuffix("_v").removesuffix("_orig") for name, _ in layer.named_parameters(recurse=False)}
    found = {key: one for key, one in vars(layer).items() if key not in _standard() and (key[0] != "_" or key in named)}
    found |= internals.non_persistent_buffers(layer)
    tensors = ((key, one) for key, one in found.items() if torch.is_tensor(one))
    skipped = {key for key, one in tensors if key in derived or (one.grad_fn and one.nbytes > _ACTIVATION_BYTES)}
    if getattr(found.get("forward"), "__func__", 0) is getattr(type(layer), "forward", None):  # Lightning assigns it.
        skipped.add("forward")
    return {key: one for key, one in found.items() if key not in skipped}


def _objects(value: Any) -> dict[int, Any]:
    """Return the functions, modules and other objects by their IDs, which stay unique while the result exists."""
    items = value.values() if isinstance(value, dict) else value if isinstance(value, list | tuple) else [value]
    data = (type(None), int, float, str, dict, list, tuple, set)
    return {id(one): one for one in items if not isinstance(one, data) and not hasattr(type(one), "__array__")}
