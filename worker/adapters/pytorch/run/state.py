"""Holds all objects of a run, and restores them from a version in the right order."""

from __future__ import annotations

import copy
import logging
from collections.abc import Mapping
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.common.process_group import TorchGroup, local_part
from paramserver.worker.adapters.pytorch.run.buckets import Buckets
from paramserver.worker.adapters.pytorch.run.loaders import LoaderState
from paramserver.worker.adapters.pytorch.run.modules import ModuleState, OptimizerState, check_kind
from paramserver.worker.adapters.pytorch.run.objects import GlobalRandomState, PlainObject, RunObject, State
from paramserver.worker.adapters.pytorch.run.restore import StoredState, TensorPlan
from paramserver.worker.errors import InvalidArgument, SpecMismatch

log = logging.getLogger("paramserver")

BUCKETS, RANDOM = ".buckets", ".random"
"""The names of the objects that every run has. They cannot be the names of keyword arguments."""
_RESERVED = {"step", "epoch", "random"}
"""The keys that a saved file has in addition to the objects."""


class RunState:
    def __init__(self, targets: Mapping[str, Any]) -> None:
        """Wrap the script's objects. All ranks must call this together. Raises InvalidArgument."""
        for name, target in targets.items():
            check_kind(name, target)
            if name in _RESERVED:
                raise InvalidArgument(f"Run({name}=...) uses a reserved name", "Run stores this value automatically")
        self.modules = {name: ModuleState(one) for name, one in targets.items() if isinstance(one, torch.nn.Module)}
        known: dict[str, torch.Tensor]
        known = {f"{name}.{key}": one for name, own in self.modules.items() for key, one in own.parameters.items()}
        known |= {name: one for name, one in targets.items() if isinstance(one, torch.Tensor)}
        self._device = next((local_part(one).device for one in known.values()), torch.device("cpu"))
        self.optimizers = {
            # Accelerate's wrapper only delegates to the optimizer.
            name: OptimizerState(
                name, targets[name].optimizer if type(one).__name__ == "AcceleratedOptimizer" else one, known
            )
            for name, one in targets.items()
            if isinstance(one, torch.optim.Optimizer)
        }
        buckets = Buckets([one.module for one in self.modules.values()])
        self.objects: dict[str, RunObject] = {BUCKETS: buckets, **self.modules, **self.optimizers}
        loaders = {name: one for name, one in targets.items() if isinstance(one, torch.utils.data.DataLoader)}
        for name, target in targets.items():
            if name not in self.objects and name not in loaders:
                self.objects[name] = PlainObject(name, target)
        self.loaders = {name: LoaderState(name, one) for name, one in loaders.items()}
        self.objects |= {**self.loaders, RANDOM: GlobalRandomState()}
        self._loaded: dict[str, State] = {}

    def read(self, run: str, stored: StoredState, group: TorchGroup, relay: bool) -> None:
        """Check and download the stored state, without changing any object. Raises SpecMismatch."""
        plans: dict[str, dict[str, TensorPlan]] = {}
        ranks = len(stored.manifest.objects)

        def plan() -> None:
            hint = f"give a new run another name, or delete this one with `paramserver model delete {run}`"
            for name in sorted(stored.objects.keys() ^ self.objects.keys()):
                owner = "script" if name in self.objects else "stored run"
                raise SpecMismatch(f"run {run!r} cannot resume: only the {owner} has the object {name!r}", hint)
            for name, one in self.objects.items():
                if (name in self.loaders and ranks != group.size) or (one.per_rank and group.index >= ranks):
                    continue
                if cause := one.difference(stored.objects[name]):
                    raise SpecMismatch(f"run {run!r} cannot restore {name}: {cause}", hint)
                if isinstance(one, OptimizerState) and (cause := one.changed_setting(stored.objects[name])):
                    if ranks == group.size:  # Otherwise, the script may scale its rate by the number of ranks.
                        raise SpecMismatch(f"run {run!r} cannot restore {name}: {cause}", hint)
                    log.warning("%s keeps its stored settings, although %s", name, cause)
                plans[name] = stored.plan(name, one.templates(stored.objects[name]), self._device)

        group.collect(plan)
        if ranks != group.size and group.leads:
            message = "run %r had %d ranks and now has %d, so its loaders begin the current epoch again"
            log.warning(message, run, ranks, group.size)
        self._loaded = stored.read(plans, group, relay)

    def restore_objects(self, *, again: bool = False) -> None:
        """Restore everything but the loaders and the random state. With `again`, a later call can repeat this."""
        for name, one in self.objects.items():
            if name in self._loaded and name not in self.loaders and name != RANDOM:
                state = self._loaded[name] if again else self._loaded.pop(name)
                # Modules copy the values, whereas other objects may keep and modify them.
                one.set(copy.deepcopy(state) if again and name not in self.modules else state)

    def restore_loaders(self) -> None:
        for name in self.loaders.keys() & self._loaded.keys():
            self.loaders[name].set(self._loaded.pop(name))

    def restore_random_state(self) -> None:
        if RANDOM in self._loaded:
            self.objects[RANDOM].set(self._loaded.pop(RANDOM))
