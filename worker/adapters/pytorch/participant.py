"""Defines `Participant`, the base class of the objects that do the work of a `DistributedOptimizer`.

There is one subclass for a rank that is a single process, and one for a rank that is a process group. This class holds
their common logic for `track()`, which stores the script's state with every step and restores it after a restart.

If a loop has several optimizers, the first one to call `track()` stores the state of all of them. The others are called
its followers (`state/followers.py`).
"""

from __future__ import annotations

import abc
import contextlib
import threading
import weakref
from collections.abc import Callable
from typing import Any

import torch

from paramserver.worker.adapters.pytorch.gradients.collector import GradientCollector, Scaling
from paramserver.worker.adapters.pytorch.gradients.final_gradients import FinalGradients
from paramserver.worker.adapters.pytorch.run_facts import data_digest
from paramserver.worker.adapters.pytorch.settings import OptimizerSettings
from paramserver.worker.adapters.pytorch.state.followers import SecondaryOptimizer
from paramserver.worker.adapters.pytorch.state.tracking import Tracker
from paramserver.worker.api.model import Model, steps_of
from paramserver.worker.api.run_identity import DATA, RunIdentity
from paramserver.worker.errors import FailedPrecondition

_threads = threading.local()
"""`_threads.open` lists weak references to the participants that the current thread has created, oldest first."""


class Participant(abc.ABC):
    """Takes part in a training run on behalf of one `DistributedOptimizer`."""

    model: Model
    settings: OptimizerSettings
    gradients: GradientCollector | FinalGradients

    def __init__(self) -> None:
        self.tracker: Tracker | SecondaryOptimizer | None = None
        self.started = False
        """Whether this process has finished a step."""
        self._checked = self._elastic = self._left = False

    def join(self, *, elastic: bool) -> None:
        """Register this participant with its thread, once the model is open.

        If another optimizer of the thread has called `track()` and has not begun its loop, this participant becomes a
        follower of that optimizer.
        """
        self._elastic = elastic
        for other in self._neighbors():
            if isinstance(other.tracker, Tracker) and not other.tracker.begun:
                self._follow(other, other.tracker)
        _threads.open = [*(one for one in getattr(_threads, "open", ()) if one() is not None), weakref.ref(self)]

    def leave(self) -> None:
        self._left = True

    @property
    def _is_open(self) -> bool:
        return not self._left and not (isinstance(self.model, Model) and steps_of(self.model).closed)

    def _neighbors(self) -> list[Participant]:
        """Return the other open participants that belong to this thread and have the same rank."""
        found = (one() for one in getattr(_threads, "open", ()))
        return [one for one in found if one and one is not self and one._is_open and one.model.rank == self.model.rank]

    def _follow(self, lead: Participant, tracker: Tracker) -> None:
        if self._elastic or lead._elastic:
            raise FailedPrecondition(
                "track() cannot resume several optimizers in elastic training, which continues without this rank",
                "use a fixed number of ranks, or put all parameters into one optimizer with several groups",
            )
        self._check_before_first_step()
        self.check_run(RunIdentity.require_hyperparameters)
        follower = SecondaryOptimizer(tracker, self._new_tracker({}), self.rewind_to, self.settings.param_groups)
        tracker.add(follower)
        self.tracker = self.gradients.tracker = follower
        self._checked = False

    def track(self, objects: dict[str, Any]) -> None:
        given = {name: one for name, one in objects.items() if one is not None}
        if isinstance(self.tracker, SecondaryOptimizer) and self.tracker.track(given):
            return
        if self.tracker is not None or self.started:
            raise FailedPrecondition("track() was called twice, or after a step", "call it once, before the loop")
        self._check_before_first_step()
        model = self.model
        self.check_run(lambda run: _check_tracked(run, given))
        tracker = self._new_tracker(given)
        try:
            step, state = tracker.find() or (model.step, None)
            if step < model.step:
                self.rewind()
            tracker.start(state)
            for other in self._neighbors():
                if other.tracker is None:
                    other._follow(self, tracker)
                elif isinstance(other.tracker, Tracker):
                    other.tracker.superseded_by = model.name
        except BaseException:
            tracker.close()
            raise
        self.tracker, self._checked = tracker, False
        self.gradients.tracker = tracker
        tracker.announce()

    def flush(self) -> None:
        """Wait until the servers have the result of the last step."""
        if self.tracker is not None:
            self.tracker.wait()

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
    def processes(self) -> int:
        """The number of processes that share the global batch."""
        return self.model.spec.ranks

    @property
    @abc.abstractmethod
    def waiting(self) -> bool:
        """Whether a step has been submitted and has not finished."""

    @abc.abstractmethod
    def step(self, scaling: Scaling | None, timeout: float | None) -> bool:
        """Run the step, or continue a step that timed out.

        Return False if a GradScaler overflow skips the step on this rank only.
        """

    @abc.abstractmethod
    def check_run(self, check: Callable[[RunIdentity], None]) -> None:
        """Call `check` in the process that holds the rank. If it fails, raise its error in all processes."""

    @abc.abstractmethod
    def no_sync(self) -> contextlib.AbstractContextManager[None]: ...

    @abc.abstractmethod
    def _new_tracker(self, objects: dict[str, Any]) -> Tracker: ...

    @abc.abstractmethod
    def rewind(self) -> None:
        """Go back to the last step that the servers applied, so that the script repeats it.

        The script then also repeats the code that follows its `step()` call.
        """

    def rewind_to(self, step: int) -> None:
        """Take this follower back to `step`, which is the follower's step number in the state that `track()` stored.

        Raises:
            FailedPrecondition: The participant cannot go back that far.
        """
        if step != self.model.step - 1:
            raise FailedPrecondition(
                f"the optimizers are out of step: model {self.model.name!r} has made {self.model.step - step} steps in "
                "the interrupted iteration, and a process group can repeat only one",
                "step each optimizer at most once per iteration, and call begin_step() at its beginning",
            )
        self.rewind()

    @abc.abstractmethod
    def take_loaded_weights(self) -> None:
        """Handle weights that the script loaded after it created the optimizer. Call this before any forward pass."""

    @abc.abstractmethod
    def accept_checkpoint(self, step: int) -> None:
        """Note that the script is restoring its own checkpoint of `step`.

        Raises:
            FailedPrecondition: The model is at a different step.
        """

    @abc.abstractmethod
    def broadcast_parameters(self) -> None: ...

    @abc.abstractmethod
    def broadcast_buffers(self, module: torch.nn.Module) -> None: ...

    @abc.abstractmethod
    def close(self) -> None: ...


def _check_tracked(run: RunIdentity, objects: dict[str, Any]) -> None:
    # Compare the script's hyperparameters with the stored hyperparameters now. Restoring the tracked state will
    # overwrite the script's values.
    run.require_hyperparameters()
    if loaders := [one for _, one in sorted(objects.items()) if issubclass(type(one), torch.utils.data.DataLoader)]:
        run.expect({DATA: data_digest(*loaders)})
