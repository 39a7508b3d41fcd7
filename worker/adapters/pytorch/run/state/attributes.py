"""Stores the changed attributes of a module's layers, which its state dict lacks.

A flag or a size may record a set-up that a version cannot contain, such as a new loss module. Attributes that changed
together are therefore restored together or not at all. A value that every step changes is no part of a set-up.

Omitting all attributes of such a module would lose its counters. A library's objects are not recreated from their
attributes, because they may own threads, files or native memory.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from itertools import groupby
from typing import Any

import torch

from paramserver.common.checksum import digest
from paramserver.common.listing import listed, shortened
from paramserver.errors import InvalidArgument
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.common import internals
from paramserver.worker.adapters.pytorch.resume.variables import attribute_mark, is_installed
from paramserver.worker.adapters.pytorch.run.state.changes import Change, other_settings
from paramserver.worker.tracking import existing, restore

log = logging.getLogger("paramserver")

_LAYER_BYTES, _ACTIVATION_BYTES, _OBSERVED_STEPS = 16 << 20, 1 << 20, 8
_ANY_VALUE = b""  # Replaces the digest of an attribute that a restart may recreate with any value.


class Attributes:
    """Identifies an attribute by its full name, such as `net.head.scale`."""

    def __init__(self, label: str, layers: Mapping[str, torch.nn.Module], others: set[int]) -> None:
        self._layers = {path: (f"{label}.{path}." if path else f"{label}.", one) for path, one in layers.items()}
        self._others, self._steps, self._warned = others, 0, set[str]()
        self._changed_with: dict[str, set[str]] = {}
        """For each attribute whose data has changed, the attributes that changed with it the first time."""
        self._changed_this_step, self._changed_every_step = set[str](), set[str]()
        self._replaced: set[str] = set()  # These have gained or lost a function, a module or another object.
        # These are the entries `reset`, `causes` and `guards` of the restored version. See `get`.
        self._expected, self._causes, self._guards = dict[str, bytes](), dict[str, list[str]](), set[str]()
        values, self._marks, self._objects = self._read()
        self._initial_ids = {name: id(one) for name, one in values.items()}
        self._initial = other_settings({name: one for name, one in values.items() if not isinstance(one, Mapping)})

    def _read(self) -> tuple[dict[str, Any], dict[str, Any], dict[str, Any]]:
        """Return each attribute's value, a mark that changes with its data, and the objects within it."""
        values = {at + key: one for at, layer in self._layers.values() for key, one in _attributes(layer).items()}
        keys = [key for key in _standard() if key.endswith(("_modules", "ward_hooks", "ward_pre_hooks"))]
        parts = {at + key: vars(layer).get(key) for at, layer in self._layers.values() for key in keys}
        marks = {name: attribute_mark(one, self._others) for name, one in values.items()}
        return values, marks, {name: own for name, one in (values | parts).items() if (own := _objects(one))}

    def _note_changes(self) -> None:
        _, marks, now = self._read()
        changed = {name for name, one in marks.items() if one != self._marks.get(name)}
        replaced = {name for name in now | self._objects if [*now.get(name, ())] != [*self._objects.get(name, ())]}
        self._changed_with = dict.fromkeys(changed, changed | replaced) | self._changed_with
        self._changed_this_step |= changed | replaced
        self._replaced |= replaced
        self._marks, self._objects = marks, now

    def step_ended(self) -> None:
        """Note what each of the first steps changes, and name what the first step has not recreated."""
        self._steps += 1
        if self._steps <= _OBSERVED_STEPS:
            self._note_changes()
            changed, self._changed_this_step = self._changed_this_step, set()
            self._warn("has", self._expected.keys() - filter(self._is_as_stored, changed), self._causes)
            self._expected = {}
            self._changed_every_step = self._changed_every_step & changed if self._steps > 1 else changed
            if self._steps == _OBSERVED_STEPS:
                self._warn("would", self._changed_every_step.intersection(self.get()["reset"]), {})

    def close(self) -> None:
        """Name the data that a job without steps, such as an evaluation, lacks or has computed differently."""
        if self._expected and not self._steps:
            self._note_changes()
            names = self._expected.keys() - (self._guards - self._changed_this_step)  # A set-up may still follow.
            self._warn("has", (name for name in names if not self._is_as_stored(name)), self._causes)

    def _is_as_stored(self, name: str) -> bool:
        return self._expected.get(name) in (_ANY_VALUE, self._digest(name))

    def _digest(self, name: str) -> bytes:
        return digest([repr(self._marks.get(name)).encode()])

    def _warn(self, verb: str, names: Iterable[str], causes: Mapping[str, list[str]]) -> None:
        for cause, group in groupby(sorted(set(names) - self._warned), causes.get):
            self._warned.update(new := list(group))
            why = "only plain attributes of up to 16 MiB per layer, so register a buffer, or define get_extra_state()"
            if cause:
                why = f"neither {', '.join(cause)} nor what was set with it, so create such objects in __init__()"
            log.warning("a restart %s reset %s; Run stores %s", verb, ", ".join(new), why)

    def get(self) -> dict[str, Any]:
        """Return these entries of a module's facts.

        - `attributes`: per layer, the stored values, the keys to restore in place, and the keys of buffers.
        - `reset`: the digest of each changed attribute that is omitted, and that a restart must recreate.
        - `causes`: for an omitted attribute, the unstorable attributes that changed with it.
        - `guards`: the omitted flags and sizes, whose initial values make a set-up run again.
        - `initial`: the script's initial values, which reveal a later edit.
        """
        self._note_changes()
        stored, causes, guards = dict[str, bytes](), dict[str, list[str]](), list[str]()
        every_step = self._changed_every_step if self._steps > 1 else set()
        reset = dict.fromkeys(self._replaced.difference(self._changed_with, every_step), _ANY_VALUE)
        for path, (at, layer) in reversed(self._layers.items()):  # A layer may set up the layers within it.
            changed = {key: one for key, one in _attributes(layer).items() if at + key in self._changed_with}
            lost = {name for name in reset if name.startswith(at)} - every_step
            for name in (at + key for key in changed):
                if name not in every_step and (cause := lost & self._changed_with[name]):
                    causes[name] = sorted(cause)
            storable = {key: one for key, one in changed.items() if at + key not in causes}
            in_place = [key for key, one in storable.items() if id(one) == self._initial_ids.get(at + key)]
            try:
                record = storable, in_place, [key for key in storable if key not in vars(layer)]
                stored |= {path: plain_data.dumps(record, "", _LAYER_BYTES, devices=True)} if storable else {}
            except InvalidArgument:
                storable = {}
            for key in sorted(changed.keys() - storable.keys()):  # One step need not refill every entry of a cache.
                reset[at + key] = _ANY_VALUE if isinstance(changed[key], dict) else self._digest(at + key)
                guards += [at + key] if isinstance(changed[key], int | str | torch.Size) else []
        initial = {name: one for name, one in self._initial.items() if name in self._changed_with}
        reset = dict(sorted(reset.items()))
        return {"attributes": stored, "reset": reset, "causes": causes, "guards": guards, "initial": initial}

    @contextlib.contextmanager
    def reporting_undone_hooks(self) -> Iterator[None]:
        """Warn about the attributes that the block restores, after a framework's hooks have set them again.

        A hook may reset a counter, or may apply a new setting. The two look alike, and only restoring is right for both
        an unchanged script and a counter.
        """
        values, marks, _ = self._read()
        shown = {name: _shown(one) for name, one in values.items()}
        yield
        values, restored, _ = self._read()
        if undone := [name for name in marks if name in restored and restored[name] != marks[name]]:
            log.warning(
                "resuming replaces what a hook has just set: %s. That is right for a counter; to change a setting, "
                "assign it in on_train_batch_start()",
                listed((f"{name}={_shown(values[name])} instead of {shown[name]}" for name in undone), ", "),
            )

    def load(self, facts: Mapping[str, Any]) -> None:
        self._expected |= facts.get("reset", {})
        self._causes |= facts.get("causes", {})
        self._guards.update(facts.get("guards", ()))
        for path in facts.get("attributes", {}).keys() & self._layers.keys():
            at, layer = self._layers[path]
            values, in_place, buffers = plain_data.loads(facts["attributes"][path], existing)
            for key, one in values.items():
                if (name := at + key) in self._initial and "initial" in facts and name not in self._changed_with:
                    # The stored job may have created the attribute later, for example in another hook.
                    Change(at[:-1], key, facts["initial"].get(name), self._initial[name]).report_undone(one)
                value = restore(getattr(layer, key, None), one, in_place, key)
                layer.register_buffer(key, value, False) if key in buffers else vars(layer).update({key: value})
                self._initial_ids[name] = id(value) if key in in_place else 0
                self._changed_with.setdefault(name, set())


def _shown(value: Any) -> str:
    return shortened(repr(value), 40) if isinstance(value, int | float | str | None) else f"<{type(value).__name__}>"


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
