"""What a data group's leader tells of its steps while they happen, for whoever measures them."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.runtime.interface import Outcome


class StepObserver:
    """Reads no clock and keeps nothing: what leaders have in the simulator."""

    def contributed(self, model: int, rank: int, *, first: bool, last: bool) -> None:
        """A rank's first block of a step has arrived. `first`, `last`: of all ranks. Only the leader that owns the
        model's first block tells of it, so that each step counts once."""

    def applied_late(self, model: int, rank: int, staleness: int) -> None:
        """A push to an asynchronous model was applied to the first block, `staleness` updates after the version that
        its gradient was computed from."""

    def proposed(self, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
        """A command is proposed; what is returned is called with its outcome in place of `done`."""
        return done
