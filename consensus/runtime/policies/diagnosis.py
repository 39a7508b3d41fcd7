"""Name the cause of a node's slowness or fault, for the status and the alarms (C11 one-verdict).

The diagnosis follows the judge's decision, and never changes the node's state. A cause needs the node's own evidence.
A slow link leaves none, so its cause is unknown.

Single measurements are noisy. Each of them therefore votes for a cause, and older votes fade.
"""

from __future__ import annotations

from paramserver.consensus.runtime.policies.judge import Decision
from paramserver.consensus.runtime.policies.periods import Periods
from paramserver.consensus.runtime.policies.speed import SLOWER, Speed
from paramserver.consensus.transport.fitness import Cause, State, Verdict

FADING_WINDOWS = 2
"""Votes fade over this many measurements' time, so that one odd measurement cannot change the cause."""
STARTING_WINDOWS = 2
"""Just after a start, a healthy disk looks busy but stores little. Measurements include that time for this long."""
ROOT_CAUSES = (Cause.SLOW_DISK, Cause.CPU, Cause.PAUSES)
"""A node that is too slow for these reasons can fill its volume before it has stored its snapshots."""


def cause_of(speed: Speed) -> Cause:
    """Return the cause that one measurement shows."""
    if speed.delayed:  # Waiting for a core also makes writes look slow, so this comes first.
        return Cause.CPU if speed.starvation >= speed.pauses else Cause.PAUSES
    if not speed.own_fault or speed.writes_wait_for_core:
        return Cause.UNKNOWN
    return Cause.SLOW_DISK if speed.disk >= SLOWER else Cause.SMALL_VOLUME


class Diagnosis:
    """The causes that one node's measurements have shown since the judge began to suspect it."""

    def __init__(self, periods: Periods) -> None:
        self._fading_ms = FADING_WINDOWS * periods.window_ms
        self._votes_ms: dict[Cause, float] = {}
        self._starting_ms = STARTING_WINDOWS * periods.window_ms
        """The time until measurements vote."""

    def update(self, decision: Decision, speed: Speed | None, elapsed_ms: int) -> Verdict:
        """Account for `elapsed_ms` at that speed, and return the decision together with its cause."""
        self._starting_ms = max(0, self._starting_ms - elapsed_ms)
        if self._starting_ms or not decision.suspected:
            self._votes_ms.clear()
        elif speed is not None and speed.significant and speed.slowdown >= SLOWER:
            self._vote(cause_of(speed), decision, elapsed_ms)
        return self._verdict(decision)

    @property
    def _leading(self) -> Cause:
        return max(self._votes_ms, key=self._votes_ms.__getitem__, default=Cause.UNKNOWN)

    def _vote(self, cause: Cause, decision: Decision, elapsed_ms: int) -> None:
        if cause is Cause.UNKNOWN and (decision.too_slow or decision.state is State.FOLLOWING):
            # Evidence without a cause does not refute one. For example, a log is idle while it receives snapshots.
            cause = self._leading
        kept = max(0.0, 1 - elapsed_ms / self._fading_ms)
        self._votes_ms = {one: votes_ms * kept for one, votes_ms in self._votes_ms.items()}
        self._votes_ms[cause] = self._votes_ms.get(cause, 0.0) + elapsed_ms

    def _verdict(self, decision: Decision) -> Verdict:
        slowness = self._leading if decision.slowdown else Cause.UNKNOWN
        if decision.full and (decision.stalled or slowness not in ROOT_CAUSES):
            return Verdict(decision.state, Cause.FULL_DISK)
        if decision.stalled:
            return Verdict(decision.state, Cause.STALLED_DISK)
        return Verdict(decision.state, slowness, decision.slowdown, too_slow=decision.too_slow)
