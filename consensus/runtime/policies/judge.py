"""Decide a node's state from the evidence about it (C11 one-verdict).

A node judges itself, from its own measurements and from those of its leaders, and tells its peers the result. All
leaders therefore follow the same verdict, even while the metadata group has no leader.

The judge reads one slowdown and a few flags. It knows no causes, which `diagnosis.py` names afterwards, and no
snapshots, for which `snapshot_allowance.py` has already adjusted the evidence.

A fault must last before it makes a node `UNFIT`, and good evidence must last before the fault ends:

| Fault | Begins after | Ends after |
|---|---|---|
| Full disk | 1 s | 5 s with the minimum volume, or 2 min of writes with less |
| Stalled disk | 3 s | 3 s of writes |
| Slower than `slowdown_max` allows | 30 s, down to 10 s at twice that | 15 s at a good speed, or 60 s without load |

A node that was too slow then only follows for two minutes, because a follower has less to do than a leader. Each
relapse doubles that probation, and the time for which a disk must have space.

Four other places have thresholds of their own. `runtime/disk.py` decides when a disk has stalled, and `followers.py`
when a follower is stuck. In the server, `observe/redundancy.py` limits the lag of a node that reports no verdict, and
healing decides when a node is replaced.

This module reads no clock and sends nothing.
"""

from __future__ import annotations

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.policies.periods import Periods
from paramserver.consensus.runtime.policies.speed import SLOWER, Speed
from paramserver.consensus.transport.fitness import State, Verdict

RECOVERED = 0.8
"""The share of the limit to which a slowdown must fall, so that a node at the limit does not alternate."""
FAR_BEYOND = 2.0
"""At this multiple of the limit, no noise explains a slowdown."""
DOUBLINGS_MAX = 5
FORGIVEN_PROBATIONS = 30
"""A fault is no longer a relapse after this many probations without a fault, which is an hour."""

# The suspicion that a node exceeds the limit lasts `judge_ms`. These rates fill and drain it, per unit of time.
AT_LIMIT_RATE = 1.0
"""Just beyond the limit, the node costs little more than it may, so the judge takes the full time."""
FAR_BEYOND_RATE = 3.0
"""At `FAR_BEYOND`, the job loses most of its speed, so the judge takes a third of the time."""
GOOD_SPEED_RATE = 2.0
"""A good speed drains the suspicion in half of the time, which still covers three measurements."""
IDLE_RATE = 0.5
"""Without load, a repaired node could never prove itself, so its fault slowly expires."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Evidence:
    """What is currently known about a node."""

    has_replicas: bool = True
    measured: bool = True
    """Whether all its replicas have run, and their leaders have known their positions, since it last fell behind."""
    disk_full: bool = False
    has_room: bool = True
    """Whether its volume has at least the minimum size for its state."""
    disk_stalled: bool = False
    lagging: bool = False
    """Whether it lacks more than `burst_bytes` of any leader."""
    far_behind: bool = False
    """Whether it needs a snapshot, or lacks entries that are older than `lag_ms_max`."""
    stuck: bool = False
    """Whether it lags, and has stored nothing of some leader for `stuck_ms`."""
    limiting: bool = False
    """Whether commands have recently waited for it."""
    speed: Speed | None = None
    paused_ms: int = 0
    """The time that its process has lost since the previous evidence. It is not part of the elapsed time."""


@dataclass(frozen=True, slots=True)
class Decision:
    """A node's state, and the findings from which it follows."""

    state: State = State.UNKNOWN
    slowdown: float = 0.0
    """The slowdown that has led to the state, or 0 if none has."""
    full: bool = False
    stalled: bool = False
    too_slow: bool = False
    """Whether the node has exceeded the limit for long enough, and has not recovered."""
    suspected: bool = False
    """Whether the judge remembers any slowness of the node."""

    @property
    def verdict(self) -> Verdict:
        """The verdict without a cause."""
        return Verdict(self.state, slowdown=self.slowdown)


class _Suspicion:
    """The time for which a fault was seen. The fault is confirmed from `limit_ms` on, until that time is back at 0."""

    def __init__(self, limit_ms: int) -> None:
        self._limit_ms = limit_ms
        self.seen_ms = 0.0
        self.confirmed = False
        self.occurrences = 0

    def add(self, change_ms: float) -> None:
        self.seen_ms = min(max(self.seen_ms + change_ms, 0.0), self._limit_ms)
        if self.seen_ms == self._limit_ms and not self.confirmed:
            self.confirmed = True
            self.occurrences += 1
        elif not self.seen_ms:
            self.confirmed = False

    @property
    def back_off(self) -> int:
        """The factor by which relapses lengthen the recovery."""
        return 1 << min(max(0, self.occurrences - 1), DOUBLINGS_MAX)


class Judge:
    """The decision on one node, and the memory from which the next decision follows."""

    def __init__(self, periods: Periods, slowdown_max: float) -> None:
        self.decision = Decision()
        self._periods = periods
        # With a `slowdown_max` of 1, leaders never wait. That does not make every slightly slower node faulty.
        self._limit = max(2, slowdown_max)
        self._full = _Suspicion(periods.report_ms)
        self._stalled = _Suspicion(periods.stuck_ms)
        self._sets_pace = _Suspicion(periods.window_ms)
        self._beyond_limit = _Suspicion(periods.judge_ms)
        self._own_fault = _Suspicion(periods.window_ms)
        self._pace_slowdown = self._excessive_slowdown = 0.0
        """The latest slowdowns that have added to `_sets_pace` and to `_beyond_limit`."""
        self._left_behind = False
        """Whether the node is unfit because it is too slow."""
        self._probation_ms = self._well_ms = 0

    def update(self, evidence: Evidence, elapsed_ms: int) -> Decision:
        """Account for `elapsed_ms` in which the evidence held, and return the new decision."""
        self._note_full(evidence, elapsed_ms)
        self._stalled.add(elapsed_ms if evidence.disk_stalled else -elapsed_ms)
        self._note_speed(evidence, elapsed_ms)
        # A distant node responds late but keeps up. That is no fault, unless the node has found one in itself.
        faulty = self._left_behind or evidence.lagging or self._own_fault.confirmed
        self._left_behind = self._beyond_limit.confirmed and faulty
        self._count_good_time(elapsed_ms)
        self.decision = Decision(
            *self._state(evidence),
            full=self._full.confirmed,
            stalled=self._stalled.confirmed,
            too_slow=self._beyond_limit.confirmed,
            suspected=bool(self._sets_pace.seen_ms or self._beyond_limit.seen_ms or self._probation_ms),
        )
        return self.decision

    # --- timers -----------------------------------------------------------------------------------------------------

    def _note_full(self, evidence: Evidence, elapsed_ms: int) -> None:
        periods = self._periods
        # On a volume that is too small, the disk is full again and again.
        recovery_ms = periods.window_ms if evidence.has_room or not self._full.confirmed else periods.probation_ms
        recovered_ms = elapsed_ms * periods.report_ms / (recovery_ms * self._full.back_off)
        self._full.add(elapsed_ms if evidence.disk_full else -recovered_ms)

    def _note_speed(self, evidence: Evidence, elapsed_ms: int) -> None:
        speed = evidence.speed
        own_fault = speed is not None and speed.own_fault
        if self._full.confirmed and not own_fault:
            speed = None  # The full disk explains why the node stores so little.
        slowdown = speed.slowdown if speed is not None and speed.significant else 0.0
        # Lost time counts, or else the less a node ran, the later it would be found. One long pause is still no fault.
        slow_ms = elapsed_ms + min(evidence.paused_ms, self._periods.report_ms)

        self._own_fault.add(slow_ms if own_fault else -elapsed_ms)
        if slowdown >= SLOWER:
            self._sets_pace.add(slow_ms)
            self._pace_slowdown = slowdown
        else:
            self._sets_pace.add(-elapsed_ms)
        if slowdown > self._limit:
            self._beyond_limit.add(self._fill_rate(slowdown) * slow_ms)
            self._excessive_slowdown = slowdown
        else:
            self._beyond_limit.add(-self._drain_rate(speed, evidence) * elapsed_ms)

    def _fill_rate(self, slowdown: float) -> float:
        """Return the rate for a slowdown beyond the limit, which rises evenly up to `FAR_BEYOND`."""
        excess = min(1.0, (slowdown / self._limit - 1) / (FAR_BEYOND - 1))
        return AT_LIMIT_RATE + excess * (FAR_BEYOND_RATE - AT_LIMIT_RATE)

    def _drain_rate(self, speed: Speed | None, evidence: Evidence) -> float:
        """Return the rate for a time in which the node did not exceed the limit."""
        if evidence.stuck:
            return 0.0  # A node that stores nothing looks idle between its transfers, which does not show its speed.
        limit, confirmed = self._limit, self._beyond_limit.confirmed
        if speed is not None and speed.significant and not confirmed:
            # In a long step, the slowdown swings around its mean. A value just within the limit proves little.
            return GOOD_SPEED_RATE * min(1.0, (limit - speed.slowdown) / (limit - 1))
        if speed is not None and speed.slowdown <= (RECOVERED * limit if confirmed else limit):
            return GOOD_SPEED_RATE
        idle = not evidence.lagging and (speed is None or not speed.significant)
        return IDLE_RATE if idle else 0.0

    def _count_good_time(self, elapsed_ms: int) -> None:
        if self._beyond_limit.confirmed:
            self._probation_ms = self._periods.probation_ms * self._beyond_limit.back_off
        else:
            self._probation_ms = max(0, self._probation_ms - elapsed_ms)
        self._well_ms = 0 if self._probation_ms or self._full.confirmed else self._well_ms + elapsed_ms
        if self._well_ms > FORGIVEN_PROBATIONS * self._periods.probation_ms:
            self._beyond_limit.occurrences = self._full.occurrences = 0

    # --- the state --------------------------------------------------------------------------------------------------

    def _state(self, evidence: Evidence) -> tuple[State, float]:
        """Return the first state that applies, and the slowdown that has led to it."""
        if self._left_behind:
            return State.UNFIT, self._excessive_slowdown
        if self._full.confirmed or self._stalled.confirmed:
            return State.UNFIT, 0.0
        if not evidence.has_replicas:
            return State.EMPTY, 0.0
        if evidence.stuck and not self._serves_other_leaders(evidence.speed):
            return State.STUCK, 0.0
        pace_slowdown = self._pace_slowdown if self._sets_pace.confirmed else 0.0
        if evidence.far_behind or (evidence.lagging and not self.decision.verdict.keeps_up):
            return State.CATCHING_UP, pace_slowdown
        if not evidence.measured:
            return State.UNKNOWN, 0.0
        if self._probation_ms:
            return State.FOLLOWING, self._excessive_slowdown
        return State.SLOWER if pace_slowdown or evidence.limiting else State.FIT, pace_slowdown

    def _serves_other_leaders(self, speed: Speed | None) -> bool:
        """Return whether the node works, slowly, so that one leader's entries merely wait behind those of others."""
        return speed is not None and speed.own_fault and speed.slowdown <= FAR_BEYOND * self._limit
