"""Runs in a worker of `paramserver rehearse`: records its state after each step, and kills it where planned."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import sys
import sysconfig
import time
import traceback
from argparse import Namespace
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from paramserver.common import rehearsal
from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.adapters.pytorch.resume.nested import leaves
from paramserver.worker.adapters.pytorch.resume.objects import ObjectState
from paramserver.worker.adapters.pytorch.resume.random_state import random_state
from paramserver.worker.adapters.pytorch.resume.snapshot import digests_of
from paramserver.worker.adapters.pytorch.resume.values import NAMESPACES, accessors

_POLL_S = 0.05


class Probe:
    def __init__(self, model: str) -> None:
        self._plan = rehearsal.Plan(*json.loads(os.environ[rehearsal.VARIABLE]))
        self._model, self._directory, self._rank = model, Path(self._plan.directory), int(os.environ["RANK"])

    @classmethod
    def if_rehearsing(cls, model: str) -> Probe | None:
        return cls(model) if os.environ.get(rehearsal.VARIABLE) else None

    def record(self, step: int, epoch: int, objects: Mapping[str, Any], tensors: Mapping[str, Any]) -> None:
        """Record the state after `step` steps, unless this is a repeated step. Exit after the plan's last step."""
        prefix = f"{self._rank}-{digest([self._model.encode()]).hex()}"
        if not (file := self._directory / f"{prefix}-{step}.json").exists():
            found = rehearsal.Observation(step, self._rank, self._model, epoch, _digests(objects, dict(tensors)))
            file.with_suffix(".new").write_text(json.dumps(found))
            file.with_suffix(".new").replace(file)
        first = min(int(one.stem.rpartition("-")[2]) for one in self._directory.glob(f"{prefix}-*.json"))
        if step - first + 1 >= self._plan.steps:
            (self._directory / f"{self._rank}.done").touch()
            while len(list(self._directory.glob("*.done"))) < int(os.environ["WORLD_SIZE"]):
                time.sleep(_POLL_S)
            os._exit(0)  # The code after the loop must not save a barely trained model.

    def kills_in(self, step: int) -> bool:
        return any(one[0] == step for one in self._plan.kills)

    def reach(self, step: int, *, before_update: bool = False) -> None:
        """Kill this process once if the plan names this point, or an earlier point of the step."""
        for planned, rank, before in self._plan.kills:
            if (planned, rank) == (step, self._rank) and before >= before_update:
                with contextlib.suppress(FileExistsError):
                    (self._directory / f"{step}.killed").touch(exist_ok=False)
                    os.kill(os.getpid(), signal.SIGKILL)


def _digests(objects: Mapping[str, Any], tensors: dict[str, Any]) -> dict[str, dict[str, str]]:
    modules = [one for one in objects.values() if isinstance(one, torch.nn.Module)]
    if modules and not tensors:
        tensors = {name: one for net in modules[::-1] for name, one in net.state_dict(keep_vars=True).items()}
    known = set(map(id, (*objects.values(), *tensors.values(), *(one for net in modules for one in net.parameters()))))
    variables = {name: one for name, one in _variables().items() if id(one) not in known}
    others = {
        name: one
        for name, one in variables.items()
        if not isinstance(one, dict | list | SimpleNamespace | Namespace | torch.Tensor)
        and not (isinstance(one, torch.nn.Module) and known.intersection(map(id, one.parameters())))
    }
    groups = {  # A resumed model without parameter groups gains the key "initial_lr".
        name: [{key: own[key] for key in own.keys() - {"params", "initial_lr"}} for own in one.param_groups]
        for name, one in objects.items()
        if isinstance(one, torch.optim.Optimizer)
    }
    kinds = {
        rehearsal.TENSOR: tensors,
        rehearsal.TRACKED: {name: _state(one) for name, one in objects.items()},
        rehearsal.HYPERPARAMETERS: groups,
        rehearsal.UNTRACKED: {name: _state(one) for name, one in others.items()},
        rehearsal.RANDOM: random_state(),
        rehearsal.VALUE: {name: one for name, one in variables.items() if isinstance(one, int | float)},
    }
    return {
        kind: {name: _digest(one) for name, one in items.items() if one is not None} for kind, items in kinds.items()
    }


def _variables() -> dict[str, Any]:
    """Return the variables of the script's own functions that are running, and of their modules."""
    found: dict[str, Any] = {}
    for frame, _ in traceback.walk_stack(sys._getframe()):
        file, module = frame.f_code.co_filename, str(frame.f_globals.get("__name__"))
        if not (
            module.startswith("paramserver.") or "-packages" in file or file.startswith(sysconfig.get_path("stdlib"))
        ):
            found = {**frame.f_globals, **frame.f_locals, **found}
    return {name: one for name, one in found.items() if not name.startswith("_")}


def _state(target: Any) -> Any:
    """Return the object's state, or None if it has none that can be read without an effect on the run."""
    if torch.is_tensor(target):
        return target
    module = type(target).__module__
    ours = module.startswith("paramserver.")
    wrapped = isinstance(target, torch.optim.Optimizer) and "state_dict" in vars(target)
    if ours or wrapped or isinstance(target, type | ModuleType | Iterator | torch.utils.data.DataLoader):
        return None
    # An object may be unable to report its state at this point, such as a sharded optimizer.
    with contextlib.suppress(Exception):
        if accessors(target) or isinstance(target, (dict, list, *NAMESPACES)):
            return ObjectState("", target).get().values
    return None


def _digest(state: Any) -> str:
    items = [one for _, one in sorted(leaves(state).items())]
    parts = digests_of([local_part(one).detach().to_dense() for one in items if torch.is_tensor(one)])
    parts += [repr(one) for one in items if isinstance(one, int | float | str | np.generic)]
    return digest([repr(parts).encode(), *(one.tobytes() for one in items if isinstance(one, np.ndarray))]).hex()
