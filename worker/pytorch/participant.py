"""The part of a `DistributedOptimizer` that takes part in the run, as a single process or as a process group.

This base class holds what the two have in common: how a run is tracked and resumed.
"""

from __future__ import annotations

import abc
import contextlib
from typing import Any

import torch

from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.model import Model
from paramserver.worker.pytorch.final_gradients import FinalGradients
from paramserver.worker.pytorch.gradients import Gradients, Scaling
from paramserver.worker.pytorch.settings import Settings
from paramserver.worker.pytorch.tracking import Tracker


class Participant(abc.ABC):
    model: Model
    settings: Settings
    gradients: Gradients | FinalGradients

    def __init__(self) -> None:
        self.tracker: Tracker | None = None
        self.started = False
        """Whether this process has finished a step."""
        self._checked = False

    def track(self, objects: dict[str, Any]) -> None:
        if self.tracker is not None or self.started:
            raise FailedPrecondition("track() was called twice, or after a step", "call it once, before the loop")
        self._check_before_first_step()
        model = self.model
        given = {name: one for name, one in objects.items() if one is not None}
        tracker = self._new_tracker(given)
        try:
            step, state = tracker.find() or (model.step, None)
            if step < model.step:
                self.rewind()
            tracker.start(state)
        except BaseException:
            tracker.close()
            raise
        self.tracker, self._checked = tracker, False
        self.gradients.tracker = tracker
        tracker.announce()

    def begin_step(self) -> None:
        if self.tracker is None:
            self._check_before_first_step()
        else:
            self.tracker.begin()

    def _check_before_first_step(self) -> None:
        if not self.started and not self._checked:
            self.take_loaded_weights()
            self._checked = True

    @property
    @abc.abstractmethod
    def waiting(self) -> bool:
        """Whether a step was submitted and is not done."""

    @abc.abstractmethod
    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        """Make the step, or continue it. Returns False if an overflow leaves it out on this rank alone."""

    @abc.abstractmethod
    def no_sync(self) -> contextlib.AbstractContextManager[None]: ...

    @abc.abstractmethod
    def _new_tracker(self, objects: dict[str, Any]) -> Tracker: ...

    @abc.abstractmethod
    def rewind(self) -> None:
        """Go back one step, which all blocks have had, so that the code after its `step()` runs again."""

    @abc.abstractmethod
    def take_loaded_weights(self) -> None:
        """Take up weights that were loaded after the constructor, while no forward pass has used them yet."""

    @abc.abstractmethod
    def accept_checkpoint(self, step: int) -> None:
        """The script restores its own state of that step. Raises FailedPrecondition if the model is at another."""

    @abc.abstractmethod
    def broadcast_parameters(self) -> None: ...

    @abc.abstractmethod
    def broadcast_buffers(self, module: torch.nn.Module) -> None: ...

    @abc.abstractmethod
    def close(self) -> None: ...
