"""Defines the hooks through which a data group's leader reports the progress of steps, for metrics."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.runtime.interface import Outcome


class StepObserver:
    """An observer that records nothing. The simulator uses it, and real servers use a subclass."""

    def __init__(self, now_s: Callable[[], float] = float) -> None:
        self.now_s = now_s
        """The monotonic clock with which the leader times steps. The default is stopped."""

    def contributed(self, model: int, rank: int, *, first: bool, last: bool) -> None:
        """Record that a rank's first block of a step has arrived.

        `first` and `last` tell whether this rank was the first or last to arrive. Only the leader that stores the
        model's first block calls this, so each step counts once.
        """

    def applied_late(self, model: int, rank: int, staleness: int) -> None:
        """Record an asynchronous push to the first block, whose gradient was `staleness` updates out of date."""

    def proposed(self, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
        """Record a proposal. Return the callback that receives its outcome in place of `done`."""
        return done
