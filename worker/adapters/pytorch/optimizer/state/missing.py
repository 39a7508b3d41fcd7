"""Recognizes a restart that lacks state, and rejects it unless the script has accepted that (S17 tracked-state).

Only what is certain counts as missing. For example, a tracked dict may hold the loop's position, so a loop that tracks
a dict is not expected to read the model's step.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch.optim.lr_scheduler import LRScheduler

from paramserver.worker.adapters.pytorch.resume.random_state import GENERATORS
from paramserver.worker.adapters.pytorch.resume.variables import contents
from paramserver.worker.api.model.model import Model, steps_of
from paramserver.worker.tracking import has_state_dict

_WITHOUT_POSITION = (*GENERATORS, LRScheduler, torch.amp.GradScaler, torch.nn.Module, torch.utils.data.DataLoader)


class Missing(NamedTuple):
    """State that a restart cannot restore."""

    cause: str
    hint: str


def step_was_read(model: Any) -> bool:
    """Return whether the script has read the step of a `Model` or a `GroupModel`, or has looped over its steps."""
    return bool((steps_of(model) if isinstance(model, Model) else model).step_was_read)


def may_hold_position(target: Any) -> bool:
    """Return whether a loop could take its first step or epoch from this tracked object."""
    return not issubclass(type(target), _WITHOUT_POSITION)


def may_hold_scheduler(targets: Iterable[Any]) -> bool:
    """Return whether the tracked objects include a scheduler, or an unknown object that may wrap one."""
    found = contents(targets)
    return any(issubclass(type(one), LRScheduler) or (has_state_dict(one) and may_hold_position(one)) for one in found)


def unstarted_schedulers(optimizers: Iterable[Any]) -> list[LRScheduler]:
    """Return the schedulers of these optimizers, unless the script has advanced one of them.

    An optimizer does not know its schedulers, so this searches all objects of the process.
    """
    owners = {id(one) for one in optimizers}
    schedulers = (one for one in gc.get_objects() if issubclass(type(one), LRScheduler))
    found = [one for one in schedulers if id(getattr(one, "optimizer", None)) in owners]
    return [] if any(getattr(one, "last_epoch", 0) > 0 for one in found) else found
