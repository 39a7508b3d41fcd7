"""Gives every kind of object that a script passes to `Run` the same interface."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter, OrderedDict
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.adapters.pytorch.resume.random_state import random_state, set_random_state
from paramserver.worker.adapters.pytorch.resume.stateful import Tracked
from paramserver.worker.api.group import WorkerGroup
from paramserver.worker.errors import InvalidArgument

TENSOR = {"paramserver.tensor": None}
"""The placeholder for a tensor in a stored state."""


def replace_tensors(value: Any, change: Callable[[str, Any], Any], path: str = "") -> Any:
    """Copy nested state, replacing each tensor or placeholder with `change(path, tensor)`."""
    if isinstance(value, torch.Tensor) or (type(value) is dict and value.keys() == TENSOR.keys()):
        return change(path, value)
    if isinstance(value, Mapping):
        items = {key: replace_tensors(one, change, _extended(path, key)) for key, one in value.items()}
        return type(value)(items) if type(value) in (Counter, OrderedDict) else items  # type: ignore[call-arg]
    if type(value) in (list, tuple):
        return type(value)(replace_tensors(one, change, _extended(path, at)) for at, one in enumerate(value))
    return value


def _extended(path: str, key: object) -> str:
    return key if not path and isinstance(key, str) else f"{path}[{key!r}]"


def tensors_in(value: Any) -> dict[str, torch.Tensor]:
    found: dict[str, torch.Tensor] = {}
    replace_tensors(value, found.__setitem__)
    return found


@dataclass(frozen=True, slots=True)
class State:
    """An object's state dict, and further facts that are needed to check it or to resume exactly."""

    values: Any
    facts: Any = None


class RunObject(ABC):
    """An object whose state is read with `get` and restored with `set`."""

    per_rank = False
    """Whether a rank that is new to the job keeps its own state, instead of receiving that of rank 0."""

    @abstractmethod
    def get(self) -> State: ...

    @abstractmethod
    def set(self, state: State) -> None: ...

    def agree(self, group: WorkerGroup) -> None:  # noqa: B027
        """Make the decisions that `get` needs all ranks to share. All ranks call this together."""

    def difference(self, stored: Mapping[str, Any]) -> str | None:
        """Return why the stored description cannot belong to this object, or None."""
        return None

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, torch.Tensor]:
        """Return tensors whose device and sharding the restored tensors of the same paths get."""
        return tensors_in(self.get().values)

    def replicated(self, state: State) -> Mapping[str, torch.Tensor]:
        """Return the tensors of `state` that must be finite, and equal on all ranks that hold the same part."""
        return {}


class PlainObject(RunObject):
    """An object with a state dict, a random number generator, a tensor, or a container of plain values."""

    def __init__(self, name: str, target: Any) -> None:
        self._get: Callable[[], Any]
        self._set: Callable[[Any], object]
        if isinstance(target, torch.Tensor):
            self._get, self._set = target.detach, lambda one: local_part(target.detach()).copy_(local_part(one))
        else:
            try:
                tracked = Tracked(name, target)
            except InvalidArgument:
                raise InvalidArgument(
                    f"Run({name}=...) cannot restore an object of type {type(target).__name__} in place",
                    "pass an object with state_dict() and load_state_dict(), or put plain values into a dict",
                ) from None
            self._get, self._set = tracked.get, tracked.set
            self.per_rank = not (tracked.is_counters or hasattr(target, "state_dict"))

    def get(self) -> State:
        return State(self._get())

    def set(self, state: State) -> None:
        self._set(state.values)


class GlobalRandomState(RunObject):
    per_rank = True

    def get(self) -> State:
        return State(random_state())

    def set(self, state: State) -> None:
        set_random_state(state.values)
