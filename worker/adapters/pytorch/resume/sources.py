"""Reads and restores what the *sources* of a loader carry from pass to pass: its samplers, data sets and wrappers.

A source with a state dict is asked for it. Of any other source, the generators are stored, and the numbers and index
lists that have changed since the start.
"""

from __future__ import annotations

import contextlib
import copy
import inspect
import itertools
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, Dataset, IterableDataset, Sampler

from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.resume.random_state import GENERATORS, random_state_kept
from paramserver.worker.adapters.pytorch.resume.records import SourcesRecord
from paramserver.worker.tracking import Encoder, accessors, has_state_dict, restore

_INDICES_MAX = 1 << 21
_DETERMINISTIC = (
    "BatchSampler",
    "BatchSamplerShard",
    "DistributedSampler",
    "SeedableRandomSampler",
    "SequentialSampler",
    "_InfiniteConstantSampler",
)
_INNER = ("batch_sampler", "sampler", "_sampler", "dataset")


def is_askable(source: Any) -> bool:
    """Some data sets have a `state_dict` that needs their loader's counts. Only that loader can call it."""
    if not has_state_dict(source):
        return False
    return all(one.default is not one.empty or "VAR" in one.kind.name for one in _parameters(source.state_dict))


def _parameters(function: Any) -> Any:
    try:
        return inspect.signature(function).parameters.values()
    except ValueError:  # A built-in function.
        return ()


def is_hugging_face(source: Any) -> bool:
    """Such a stream starts each pass again, and applies a loaded state to every later pass of the same epoch."""
    return isinstance(source, IterableDataset) and hasattr(source, "_starting_state_dict")


def _forgets_buffer(source: Any) -> bool:
    """Return whether the source is a Hugging Face stream whose state dict lacks the contents of its shuffle buffer."""
    found = [source] if is_hugging_face(source) else []
    for one in found:
        found += [vars(one)[key] for key in ("_ex_iterable", "ex_iterable") if key in vars(one)]
        found += vars(one).get("ex_iterables", ())
    return any(type(one).__name__ == "BufferShuffledExamplesIterable" for one in found)


class Sources:
    def __init__(self, loader: Any, base: Any, *, asks: bool, torchdata: bool, sequences: bool) -> None:
        """Find the sources of `loader`, which is or wraps the DataLoader `base`, if that is not None.

        Args:
            asks: Whether the loader's own state dict covers its sources.
            torchdata: Whether the loader is torchdata's, which covers only the sources that have a state dict.
            sequences: Whether index lists may be stored.
        """
        self._loader, self._sequences = loader, sequences
        found = [] if base is None else [base]
        for one in found:  # Stored records refer to the sources by their index in this list.
            found += [inner for key in _INNER[:2] if (inner := _fields(one).get(key)) is not None]
        found += [] if base is None else [base.dataset]
        found += [] if loader is base or hasattr(loader, "base_dataloader") else [loader]
        for one in found:
            inner = (_fields(one).get(key) for key in _INNER)
            found += [new for new in inner if _fields(new) and not any(new is known for known in found)]
        self.all = found
        self.forget_buffer = any(map(_forgets_buffer, found))
        distinct = {id(one): at for at, one in reversed(list(enumerate(found)))}.values()
        own = [] if asks and not torchdata else [at for at in distinct if not is_hugging_face(found[at])]
        self._asked = [at for at in own if is_askable(found[at]) and not asks]
        plain = (at for at in own if not has_state_dict(found[at]) and not isinstance(found[at], DataLoader))
        self._initial = {at: copy.deepcopy(self._attributes(found[at])) for at in plain}
        self._distinct = sorted(distinct)

    def _attributes(self, source: Any) -> dict[str, Any]:
        return {key: one for key, one in _fields(source).items() if self._is_small(one)}

    def _is_small(self, value: Any) -> bool:
        if isinstance(value, np.ndarray | torch.Tensor):
            integers = "int" in str(value.dtype) and value.ndim == 1 and not isinstance(value, np.memmap)
            return self._sequences and integers and len(value) <= _INDICES_MAX
        if type(value) is list:
            return self._sequences and len(value) <= _INDICES_MAX and all(type(one) in (int, str) for one in value)
        return type(value) in (bool, int, float, str)

    @property
    def epoch(self) -> int | None:
        return next((one.epoch for one in self.all if isinstance(getattr(one, "epoch", None), int)), None)

    @property
    def have_state_dicts(self) -> bool:
        return any(has_state_dict(one) and not isinstance(one, DataLoader) for one in self.all)

    @property
    def torchdata_seeks(self) -> bool:
        """torchdata begins a sampler without a state dict several times, so that sampler must not draw its order."""
        samplers = (one for one in self.all if isinstance(one, Sampler) and "torchdata" not in type(one).__module__)
        return self.have_state_dicts or all(type(one).__name__ in _DETERMINISTIC for one in samplers)

    def get(self, *, streams: bool = False, tables: bool = False) -> SourcesRecord:
        """Return a copy of the state.

        Args:
            streams: Include the state dicts of samplers and iterable data sets, which may contain a position.
            tables: Include those of indexed data sets, which may be large.
        """
        generators = {(at, key): accessors(one)[0]() for at, key, one in self._generators()}  # type: ignore[index]
        changed = {
            (at, key): copy.copy(one) if type(one) is not torch.Tensor else one.clone()
            for at, initial in self._initial.items()
            for key, one in self._attributes(self.all[at]).items()
            if key not in initial or not _equal(one, initial[key])
        }
        wanted = (at for at in self._asked if (tables if _is_table(self.all[at]) else streams))
        states = {at: copy.deepcopy(Encoder("a loader").encode(self.all[at].state_dict())) for at in wanted}
        iteration = getattr(self._loader, "iteration", None) if hasattr(self._loader, "base_dataloader") else None
        return {"random": generators, "attributes": changed, "states": states, "iteration": iteration}

    def _generators(self) -> list[tuple[int, str, Any]]:
        fields = ((at, key, one) for at in self._distinct for key, one in _fields(self.all[at]).items())
        return [field for field in fields if isinstance(field[2], GENERATORS)]

    def set(self, state: Mapping[str, Any], *, streams: bool = True) -> None:
        """Restore a result of `get`. Without `streams`, skip the state dicts that may contain a position."""
        stored = {(at, "generator"): one for at, one in state.get("generators", {}).items()} | state.get("random", {})
        for at, key, generator in self._generators():
            if (at, key) in stored:
                accessors(generator)[1](stored[at, key])  # type: ignore[index]
        for (at, key), value in state.get("attributes", {}).items():
            if at in self._initial:
                vars(self.all[at])[key] = restore(vars(self.all[at]).get(key), copy.deepcopy(value), ())
        for at, value in state.get("states", {}).items():
            if at in self._asked and (streams or _is_table(self.all[at])):
                self.all[at].load_state_dict(restore(None, copy.deepcopy(value), ()))
        if state.get("iteration") is not None:
            self._loader.iteration = state["iteration"]

    @contextlib.contextmanager
    def keeping_epoch(self) -> Iterator[None]:
        """Keep the epoch that the script has set while a state is restored."""
        epochs = [(one, one.epoch) for one in self.all if hasattr(one, "set_epoch") and "epoch" in _fields(one)]
        yield
        for one, epoch in epochs:
            one.epoch = epoch

    def rewind(self, state: Mapping[str, Any], later: Mapping[str, Any]) -> None:
        """Restore `state`, and reset the attributes that had not changed yet, but have changed in `later`."""
        keys = (key for key in later.get("attributes", {}) if key[1] in self._initial.get(key[0], ()))
        initial = {(at, key): self._initial[at][key] for at, key in keys}
        self.set({**state, "attributes": initial | state.get("attributes", {})})

    def leave_pass(self) -> None:
        """Call this after loading the state that a previous pass has left, so that the next pass begins as it did."""
        with random_state_kept():
            for one in (self.all[at] for at in self._distinct):
                if is_askable(one) and not (_is_table(one) or is_hugging_face(one) or isinstance(one, DataLoader)):
                    _leave_pass(one)

    def forget_positions(self) -> None:
        for one in filter(is_hugging_face, self.all):
            one._starting_state_dict = None  # No public call does this: `load_state_dict(None)` raises.


def _leave_pass(source: Any) -> None:
    """Some streams begin each pass where the last one ended. Others start again, except directly after a load.

    Both would continue the loaded pass, so find out whether a second iterator continues the first. If it does not, use
    up the loaded position.
    """
    state = copy.deepcopy(source.state_dict())

    def after(*counts: int) -> bytes:
        source.load_state_dict(copy.deepcopy(state))
        with random_state_kept():
            for count in counts:
                list(itertools.islice(source, count))
        return plain_data.dumps(Encoder("a loader").encode(source.state_dict()), "a loader", sys.maxsize)

    after()
    at_end = not list(itertools.islice(source, 1))
    has_position = at_end or after(1) != after(2)  # Other streams only count their passes.
    if has_position and after(1, 1) != after(2):
        after(1)
    else:
        after()


def _fields(source: Any) -> Mapping[str, Any]:
    return {} if torch.is_tensor(source) else getattr(source, "__dict__", {})


def _is_table(source: Any) -> bool:
    return (isinstance(source, Dataset) and not isinstance(source, IterableDataset)) or not hasattr(source, "__iter__")


def _equal(one: Any, other: Any) -> bool:
    if type(one) is not type(other):
        return False
    if isinstance(one, torch.Tensor):
        return one.device == other.device and one.equal(other)
    return bool(np.array_equal(one, other) if isinstance(one, np.ndarray) else one == other)
