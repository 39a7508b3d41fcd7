"""One optimizer's part of a record: its tracked objects, its hyperparameters and its module's buffers."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from paramserver.wire.records import STATE_BYTES_MAX
from paramserver.worker.adapters.pytorch.state.stateful import Tracked, TrackedLoader
from paramserver.worker.adapters.pytorch.weights.module_weights import ModuleWeights
from paramserver.worker.api import plain_data
from paramserver.worker.errors import FailedPrecondition

_FIXED_KEYS = ("params", "param_names")


class OptimizerState:
    def __init__(self, weights: ModuleWeights, groups: list[dict[str, Any]]) -> None:
        self._weights = weights
        self._groups = groups
        self.objects: dict[str, Tracked] = {}
        self.loaders: list[TrackedLoader] = []

    def track(self, objects: Mapping[str, Any], fetch: Callable[[TrackedLoader, Iterator[Any]], Any]) -> None:
        """`fetch`: as for `TrackedLoader`. Raises InvalidArgument for an object whose state cannot be stored."""
        tracked = {name: Tracked(name, target) for name, target in sorted(objects.items())}
        loaders = [name for name, one in objects.items() if issubclass(type(one), torch.utils.data.DataLoader)]
        for name, one in tracked.items():
            if name not in loaders:
                plain_data.dumps(one.get(), f"the state of {name}", STATE_BYTES_MAX)
        self.loaders = [TrackedLoader(name, objects[name], fetch) for name in loaders]
        self.objects = tracked | {loader.name: loader for loader in self.loaders}

    def close(self) -> None:
        for loader in self.loaders:
            loader.close()

    @property
    def names(self) -> str:
        return ", ".join(self.objects) or "the random state"

    def devices(self) -> list[str]:
        """Those of the parameters, in the order of their first use."""
        return list(map(str, dict.fromkeys(one.device for group in self._groups for one in group["params"])))

    def check_names(self, state: Mapping[str, Any], model: str) -> None:
        """Raises FailedPrecondition if other objects were tracked before the restart."""
        if state["objects"].keys() != self.objects.keys():
            raise FailedPrecondition(
                f"track() was given {self.names}, but model {model!r} has stored "
                f"{', '.join(state['objects']) or 'only the random state'}",
                "pass the same objects under the same names as before the restart",
            )

    def sources(self) -> dict[str, Any]:
        return {name: one.get() for name, one in self.objects.items() if one.is_source}

    def capture(self, *, buffers: bool) -> dict[str, Any]:
        changed = self._weights.changed_buffers() if buffers else []
        return {
            "objects": {name: one.get() for name, one in self.objects.items()},
            "groups": [{key: group[key] for key in group if key not in _FIXED_KEYS} for group in self._groups],
            "buffers": {name: self._weights.tensor(name) for name in changed},
        }

    def load(self, state: Mapping[str, Any], *, sources: bool, buffers: bool) -> None:
        """Restore what `capture` returned. Objects that are not tracked yet are left out."""
        # A fresh copy, because an object or a scheduler may keep and change what it is given.
        objects, groups = plain_data.copy((state["objects"], state.get("groups", ())))
        for name, value in objects.items():
            one = self.objects.get(name)
            if one is not None and (sources or one.is_counters or not one.is_source):
                one.set(value)
        for group, values in zip(self._groups, groups, strict=False):
            group.update(values)
        for name, value in state.get("buffers", {}).items() if buffers else ():
            self._weights.tensor(name).data.copy_(value)
