"""Resumes a training loop that has several optimizers, such as a GAN's loop.

The first optimizer to call `track()` is the *lead*. It stores a record of the script's state at the beginning of each
of its steps. The other optimizers of the same thread and rank are its *followers*. Each record also holds the state and
the step number of every follower, and it is durable before any optimizer submits a step.

A restart takes every model back to its recorded step. Steps that the servers have already applied are repeated without
effect.

For example, a record shows the generator and the critic both at step 7. The critic applies step 7, and then the worker
is killed. After the restart, the critic repeats step 7 without effect, and the generator applies its step 7.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Protocol

from paramserver.errors import FailedPrecondition
from paramserver.worker.adapters.pytorch.optimizer.state.iterations import Iterations
from paramserver.worker.adapters.pytorch.optimizer.state.optimizer_state import OptimizerState
from paramserver.worker.api.model.model import Model

log = logging.getLogger("paramserver")


class RecordKeeper(Protocol):
    """The members of `tracking.Tracker` that a follower uses."""

    model: Model
    state: OptimizerState
    followers: list[SecondaryOptimizer]
    begun: bool
    beginning: Any
    iterations: Iterations

    @property
    def between_iterations(self) -> bool: ...
    @property
    def epoch(self) -> int: ...
    @property
    def phase_cause(self) -> str: ...
    @property
    def targets(self) -> list[Any]: ...
    @property
    def lacks_position(self) -> bool: ...
    def begin(self) -> None: ...
    def epochs(self, count: int) -> Iterator[int]: ...
    def enumerate(self, loader: Any) -> Iterator[tuple[int, Any]]: ...
    def scalers(self) -> list[Any]: ...
    def track_for(self, follower: SecondaryOptimizer, objects: Mapping[str, Any]) -> None: ...
    def before_step_of(self, follower: SecondaryOptimizer) -> None: ...


class SecondaryOptimizer:
    """Replaces the `Tracker` of a follower, whose state is stored in the records of the lead optimizer."""

    def __init__(self, tracker: RecordKeeper, own: RecordKeeper, rewind: Callable[[int], None]) -> None:
        """Attach a follower to the lead's `tracker`.

        Args:
            own: A tracker for the follower, which provides its model and state but never stores a record.
            rewind: Takes the follower's model back to a given step.
        """
        self._tracker, self._rewind = tracker, rewind
        self.model: Model = own.model
        self.state: OptimizerState = own.state
        self.beginning = own.beginning
        self._tracks = False
        self.begin, self.epochs, self.enumerate = tracker.begin, tracker.epochs, tracker.enumerate
        self.scalers = tracker.scalers

    @property
    def epoch(self) -> int:
        return self._tracker.epoch

    @property
    def between_iterations(self) -> bool:
        return self._tracker.between_iterations

    @property
    def phase_cause(self) -> str:
        return self._tracker.phase_cause

    @property
    def targets(self) -> list[Any]:
        return self._tracker.targets

    @property
    def lacks_position(self) -> bool:
        return self._tracker.lacks_position

    def track(self, objects: Mapping[str, Any]) -> bool:
        """Add the objects from the follower's own `track()` call. Return False if that call is repeated or late."""
        if self._tracks or self._tracker.begun:
            return False
        self._tracker.track_for(self, objects)
        self._tracks = True
        return True

    # --- resuming

    def find(self, record: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Return this follower's part of the record, or None.

        The part is matched by model name. If the models were loaded under new names, it is matched by position.
        """
        parts, followers = record.get("followers", ()), self._tracker.followers
        known = {one.model.name for one in followers}
        unknown = [part for part in parts[followers.index(self) :][:1] if part["model"] not in known]
        return next((part for part in parts if part["model"] == self.model.name), next(iter(unknown), None))

    def resume(self, record: Mapping[str, Any] | None) -> None:
        """Take the model back to its recorded step. Raises FailedPrecondition if the model is behind that step."""
        part = None if record is None else self.find(record)
        name, step, lead = self.model.name, self.model.step, self._tracker.model
        if part is None:
            if step:
                message = "model %r resumes at step %d without tracked state, so it may be out of step with model %r"
                log.warning(message, name, step, lead.name)
        elif step < part["step"]:
            raise FailedPrecondition(
                f"the optimizers are out of step: model {name!r} is at step {step}, but was at step {part['step']} "
                f"when model {lead.name!r} began step {lead.step}",
                "restore all models from the same backup, or start over with new names for all of them",
            )
        elif step > part["step"]:
            self._rewind(part["step"])

    def capture(self) -> dict[str, Any]:
        return {"model": self.model.name, "step": self.model.step, **self.state.capture(buffers=True)}

    # --- the same step callbacks as in `Tracker`

    def computing(self) -> None:
        """Do nothing. A new gradient does not show that this follower's step has begun.

        The gradient may come from a backward pass that is meant for another optimizer.
        """

    def stepping(self) -> None:
        self._tracker.iterations.check_step(self.model.name, carries=self.state.carried.are_used())

    def before_step(self) -> None:
        self._tracker.before_step_of(self)

    def after_step(self) -> None:
        self._tracker.iterations.follower_stepped(self.model.name)

    def wait(self) -> None:
        """Do nothing, because a follower stores no records."""

    def store_again(self) -> None:
        """Do nothing, because a follower stores no records."""

    def close(self) -> None:
        self.state.close()
