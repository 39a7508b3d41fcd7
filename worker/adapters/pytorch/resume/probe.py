"""Runs in a worker of `paramserver rehearse`: records the state of its PyTorch objects after each step."""

from __future__ import annotations

import contextlib
import sys
import sysconfig
import traceback
from argparse import Namespace
from collections.abc import Iterator, Mapping
from types import ModuleType, SimpleNamespace
from typing import Any

import numpy as np
import torch

from paramserver.common import rehearsal
from paramserver.common.checksum import digest
from paramserver.worker.adapters.pytorch.common.process_group import local_part
from paramserver.worker.adapters.pytorch.resume.random_state import random_state
from paramserver.worker.adapters.pytorch.resume.snapshot import digests_of
from paramserver.worker.probe import StepProbe, adapted
from paramserver.worker.tracking import NAMESPACES, ObjectState, accessors, leaves


class Probe(StepProbe):
    def __init__(self, agenda: rehearsal.Agenda, model: str) -> None:
        super().__init__(agenda, model)
        adapted.add(model)

    def record(
        self, step: int, stored_step: int, epoch: int, objects: Mapping[str, Any], tensors: Mapping[str, Any]
    ) -> None:
        self.write(step, stored_step, epoch, _digests(objects, dict(tensors), brief=self.agenda.steps is None))
        self.delay(step)


def _digests(objects: Mapping[str, Any], tensors: dict[str, Any], *, brief: bool) -> dict[str, dict[str, str]]:
    modules = [one for one in objects.values() if isinstance(one, torch.nn.Module)]
    if modules and not tensors:
        tensors = {name: one for net in modules[::-1] for name, one in net.state_dict(keep_vars=True).items()}
    if brief:
        return {rehearsal.TENSOR: {"values": _digest(tensors)}}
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
