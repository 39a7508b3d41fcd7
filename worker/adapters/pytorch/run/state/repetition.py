"""Lets the code at the beginning of a resumed epoch run a second time, and helps to undo its effects afterwards."""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.adapters.pytorch.resume.loaders import LoaderState
from paramserver.worker.adapters.pytorch.resume.random_state import GENERATORS, random_state, set_random_state
from paramserver.worker.adapters.pytorch.resume.variables import contents
from paramserver.worker.tracking import ObjectState, State, Stateful, mapped


class EpochOrigin(Stateful):
    """The random states at the beginning of the current epoch, where a script may draw that epoch's data."""

    per_rank = True

    def __init__(self, plain: Mapping[str, ObjectState], loaders: Mapping[str, LoaderState]) -> None:
        inner = ((name, contents([one.target], depth=1)) for name, one in plain.items())
        found = ((f"{name} {at}", one) for name, own in inner for at, one in enumerate(filter(_is_generator, own)))
        self._generators, self._loaders = {name: ObjectState(name, one) for name, one in found}, loaders
        self._facts: dict[str, Any] = {}

    def begin(self) -> None:
        self._facts = {
            "random": random_state(),
            "generators": {k: one.get().values for k, one in self._generators.items()},
        }
        self._facts["loaders"] = {name: one.sources.get() for name, one in self._loaders.items()}

    def repeat(self) -> None:
        set_random_state(self._facts.get("random", {}))
        for name, state in self._facts.get("loaders", {}).items():
            if name in self._loaders:
                self._loaders[name].sources.set({"random": state["random"]})
        for name, state in self._facts.get("generators", {}).items():
            if name in self._generators:
                self._generators[name].set(State(state))

    def get(self) -> State:
        return State(None, self._facts)

    def set(self, state: State) -> None:
        self._facts = state.facts


class _Held:
    """A tensor of the script, and a copy of its values in host memory."""

    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor, self.values = tensor, local_part(tensor.detach()).to("cpu", copy=True)


def _held(item: Any, _path: str) -> Any:
    if isinstance(item, torch.Tensor):
        return _Held(item)
    return copy.deepcopy(item)


def _released(item: Any, _path: str) -> Any:
    if not isinstance(item, _Held):
        return copy.deepcopy(item)
    if 0 not in (part := local_part(item.tensor.detach())).stride() or part.numel() == 1:
        part.data.copy_(item.values)
    return item.tensor


def _is_generator(target: Any) -> bool:
    return isinstance(target, GENERATORS)


def held(values: Any) -> Any:
    """Copy nested state into host memory."""
    return mapped(values, _held)


def released(values: Any) -> Any:
    """Copy the result of `held` back into the tensors that it came from, and return the state."""
    return mapped(values, _released)
