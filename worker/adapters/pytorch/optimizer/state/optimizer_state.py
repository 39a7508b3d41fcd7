"""Captures and restores one optimizer's hyperparameters, its module's buffers and the objects passed to `track()`.

`Tracker` (`tracking.py`) stores this state with every step, so that a restarted rank can resume.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch

from paramserver.errors import FailedPrecondition
from paramserver.wire.records import STATE_BYTES_MAX
from paramserver.worker import plain_data
from paramserver.worker.adapters.pytorch.optimizer.state.carried import CarriedGradients
from paramserver.worker.adapters.pytorch.optimizer.state.tracked_loader import TrackedLoader
from paramserver.worker.adapters.pytorch.optimizer.weights.module_weights import ModuleWeights
from paramserver.worker.adapters.pytorch.resume.loaders import Pass
from paramserver.worker.tracking import ObjectState, State, Stateful

_FIXED_KEYS = ("params", "param_names")


def is_loader(target: Any) -> bool:
    return issubclass(type(target), torch.utils.data.DataLoader)


class OptimizerState:
    """The state that is tracked for one optimizer."""

    def __init__(self, weights: ModuleWeights, groups: list[dict[str, Any]]) -> None:
        self.weights = weights
        self._groups = groups
        self.objects: dict[str, Stateful] = {}
        self.loaders: list[TrackedLoader] = []
        self.carried = CarriedGradients(groups)

    def track(self, objects: Mapping[str, Any], fetch: Callable[[TrackedLoader, Pass], Any]) -> None:
        """Start tracking these objects. `fetch` is called to get each batch from a data loader (see `TrackedLoader`).

        Raises:
            InvalidArgument: The state of an object cannot be stored.
        """
        loaders = [name for name, one in objects.items() if is_loader(one)]
        tracked = {name: ObjectState(name, one) for name, one in sorted(objects.items()) if name not in loaders}
        for name, one in tracked.items():
            plain_data.dumps(one.get().values, f"the state of {name}", STATE_BYTES_MAX)
        self.loaders = [TrackedLoader(name, objects[name], fetch) for name in loaders]
        self.objects = dict(sorted({**tracked, **{one.name: one for one in self.loaders}}.items()))

    def close(self) -> None:
        self.carried.close()
        for loader in self.loaders:
            loader.close()

    @property
    def names(self) -> str:
        return ", ".join(self.objects) or "the random state"

    @property
    def of_one_rank(self) -> list[str]:
        """The objects, such as generators, that could give all ranks the same data if they had the state of rank 0."""
        sources = {name: one.target for name, one in self.objects.items() if one.is_source and not one.is_counters}
        return [name for name, target in sources.items() if not (is_loader(target) or torch.is_tensor(target))]

    def devices(self) -> list[str]:
        """Return the distinct devices of the parameters, in parameter order."""
        return list(map(str, dict.fromkeys(one.device for group in self._groups for one in group["params"])))

    def check_names(self, state: Mapping[str, Any], model: str) -> None:
        """Raise FailedPrecondition if the stored state has different object names from the objects tracked now."""
        if state["objects"].keys() != self.objects.keys():
            raise FailedPrecondition(
                f"track() was given {self.names}, but model {model!r} has stored "
                f"{', '.join(state['objects']) or 'only the random state'}",
                "pass the same objects under the same names as before the restart",
            )

    def sources(self) -> dict[str, Any]:
        return {name: one.get().values for name, one in self.objects.items() if one.is_source}

    def capture(self, *, buffers: bool) -> dict[str, Any]:
        changed = self.weights.changed_buffers() if buffers else []
        states = {name: one.get() for name, one in self.objects.items()}
        return {
            "objects": {name: one.values for name, one in states.items()},
            "kept": {name: one.facts for name, one in states.items() if one.facts},
            "groups": [{key: group[key] for key in group if key not in _FIXED_KEYS} for group in self._groups],
            "buffers": {name: self.weights.tensor(name) for name in changed},
        }

    def load(self, state: Mapping[str, Any], *, sources: bool, buffers: bool, resized: bool) -> None:
        """Restore the state that `capture` returned, skipping objects that are not tracked yet.

        `sources` selects whether to restore the sources of batches, such as data loaders. `buffers` selects whether to
        restore the module's buffers. `resized` skips the objects in `of_one_rank`.
        """
        # Load a copy, because an object or a scheduler may keep and modify the values it gets.
        objects, groups = plain_data.copy((state["objects"], state.get("groups", ())))
        for name, value in objects.items():
            one = None if resized and name in self.of_one_rank else self.objects.get(name)
            if one is not None and (sources or one.is_counters or not one.is_source):
                one.set(State(value, state.get("kept", {}).get(name)))
        for group, values in zip(self._groups, groups, strict=False):
            group.update(values)
        for name, value in state.get("buffers", {}).items() if buffers else ():
            if (buffer := self.weights.tensor(name)).shape == value.shape:  # A `Change` may have widened it.
                buffer.data.copy_(value)
