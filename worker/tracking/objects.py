"""Defines the interface of everything that has state, and implements it for the ordinary objects of a script."""

from __future__ import annotations

import contextlib
import logging
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Any

from paramserver.errors import InvalidArgument
from paramserver.worker.device.caller import is_cupy
from paramserver.worker.group import WorkerGroup
from paramserver.worker.tracking import missing
from paramserver.worker.tracking.arrays import is_array, is_tensor, is_torch, local_part
from paramserver.worker.tracking.nested import tensors_in
from paramserver.worker.tracking.values import (
    KEEP_OR_DESCRIBE,
    NAMESPACES,
    OBJECT,
    Encoder,
    accessors,
    has_state_dict,
    is_home_made,
    restore,
)

log = logging.getLogger("paramserver")


@dataclass(frozen=True, slots=True)
class State:
    """An object's state dict, and further facts that are needed to check it or to resume exactly."""

    values: Any
    facts: Any = None


class Stateful(ABC):
    """An object whose state is read with `get` and restored with `set`. Only `Run` uses the other methods."""

    per_rank = False
    """Whether a rank that is new to the job keeps its own state, instead of receiving that of rank 0."""
    is_source = True
    """Whether the object is a *source* of batches, such as a data loader or a random number generator.

    The state of a source changes before the forward pass. Other objects, such as a scheduler, change after the step.
    """
    is_counters = False
    """Whether the object is a container, such as a dict of counters, which may change before or after the step."""
    target: Any = None

    @abstractmethod
    def get(self) -> State: ...

    @abstractmethod
    def set(self, state: State) -> None: ...

    def agree(self, group: WorkerGroup) -> None:  # noqa: B027
        """Make the decisions that `get` needs all ranks to share. All ranks call this together."""

    def difference(self, stored: Mapping[str, Any]) -> str | None:
        """Return why the stored description cannot belong to this object, or None."""
        return None

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return tensors whose device and sharding the restored tensors of the same paths get."""
        return {}

    def replicated(self, state: State) -> Mapping[str, Any]:
        """Return the tensors of `state` that must be finite, and equal on all ranks that hold the same part."""
        return {}


class ObjectState(Stateful):
    """An object with a state dict, a random number generator, an array, a container, or a home-made object."""

    def __init__(self, name: str, target: Any, others: Collection[int] = (), *, cupy: bool = False) -> None:
        """Wrap `target`. `others` has the IDs of the objects that are stored separately. Raises InvalidArgument.

        `cupy` tells whether the caller can store CuPy arrays.
        """
        self.name, self.target, self._others, self._cupy = name, target, others, cupy
        self._own = accessors(target)
        self._values = vars(target) if isinstance(target, NAMESPACES) else target
        container = self._own is None and isinstance(self._values, dict | list | deque | set)
        array = cupy if is_cupy(target) else is_array(target)
        if not (self._own or container or array or is_home_made(target)):
            raise InvalidArgument(
                f"{name} has the type {type(target).__name__}, which cannot be restored in place",
                "pass an object with state_dict() and load_state_dict(), or put plain values into a dict",
            )
        self.is_counters = container or (isinstance(target, Mapping) and "loader" not in name)
        if has_state_dict(target):
            # A module such as Sequential is iterable, but it is not a source of batches.
            iterable = hasattr(target, "__iter__") and not is_torch(target, "nn.Module")
            self.is_source = "loader" in name or hasattr(target, "__next__") or iterable
        self.per_rank = not (self.is_counters or has_state_dict(target) or is_tensor(target))
        self.is_replayed = False
        """Whether a restart iterates over the object again, which recreates its open files and iterators."""
        self._warned = not name  # An object without a name is only inspected.
        self._sample_contents()

    def _sample_contents(self, kept: Collection[str] | None = None) -> None:
        """Note what the object contains at the start, or after a restore that has kept these paths."""
        (encoder := Encoder(self.name, self._others, cupy=self._cupy)).encode(None if self._own else self._values)
        self._initial = {path: one for path, one in encoder.items.items() if kept is None or path in kept}
        self._fixed = encoder.fixed

    def get(self) -> State:
        if is_tensor(self.target):
            return State(self.target.detach())
        try:
            if self._own is not None:
                return State(self._own[0]())
            values = (encoder := Encoder(self.name, self._others, self._fixed, cupy=self._cupy)).encode(self._values)
        except OSError as error:
            hint = "read a file with readline() instead of iterating over it, or count its lines in state_dict()"
            raise InvalidArgument(f"{self.name} cannot report its position: {error}", hint) from error
        if encoder.needed and not self.is_replayed:
            missing.reject(f"{', and '.join(encoder.needed[:5])}, which a restart cannot create", KEEP_OR_DESCRIBE)
        if encoder.lost and not self._warned:
            self._warned = True
            log.warning("%s, which a restart cannot create; %s", ", and ".join(encoder.lost[:5]), KEEP_OR_DESCRIBE)
        return State(values, [path for path, one in encoder.items.items() if path and self._initial.get(path) is one])

    def set(self, state: State) -> None:
        # The script may have given a home-made object a state dict since the version was stored.
        if self._own is not None and not (isinstance(state.values, dict) and state.values.get(OBJECT) == "attributes"):
            self._own[1](state.values)
        elif is_tensor(self.target):
            local_part(self.target).copy_(local_part(state.values))
        else:
            with missing.rejected(False) if self.is_replayed else contextlib.nullcontext():
                restore(self._values, state.values, kept := set(state.facts or ()))
            self._sample_contents(kept)

    def templates(self, stored: Mapping[str, Any]) -> Mapping[str, Any]:
        return tensors_in(self.get().values)
