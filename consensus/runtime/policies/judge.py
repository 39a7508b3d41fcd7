"""Form a node's verdict from the evidence about it (C11 one-verdict). This is the only place that judges a node.

A node judges itself, from its own measurements and from those of its leaders, and tells its peers the result. All
leaders therefore follow the same verdict, even while the metadata group has no leader.

A fault must last before it makes a node `UNFIT`, and good evidence must last before the fault ends:

| Fault | Begins after | Ends after |
|---|---|---|
| Full disk | 1 s | 5 s with the minimum volume, or 2 min of writes with less |
| Stalled disk | 3 s | 3 s of writes |
| Slower than `slowdown_max` allows | 30 s, down to 10 s at twice that | 15 s at a good speed, or 60 s without load |

A node that was too slow then only follows for two minutes, because a follower has less to do than a leader. Each
relapse doubles that probation, and the time for which a disk must have space.

This module reads no clock and sends nothing.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.policies.periods import Periods
from paramserver.consensus.runtime.policies.speed import SLOWER, Speed
from paramserver.consensus.transport.fitness import Cause, State, Verdict

RECOVERED = 0.8
"""The share of the limit to which a slowdown must fall, so that a node at the limit does not alternate."""
DOUBLINGS_MAX = 5
FORGIVEN_PROBATIONS = 30
"""A fault is no longer a relapse after this many probations without a fault, which is an hour."""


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
    writing_snapshots: bool = False
    """Whether its log waits for snapshots that make progress."""
    limiting: bool = False
    """Whether commands have recently waited for it."""
    speed: Speed | None = None
    paused_ms: int = 0
    """The time that its process has lost since the previous evidence. It is not part of the elapsed time."""


class _Suspicion:
    """The time for which a fault was seen. The fault is confirmed from `limit_ms` on, until that time is back at 0."""

    def __init__(self, limit_ms: int) -> None:
        self._limit_ms = limit_ms
        self._seen_ms = 0.0
        self.confirmed = False
        self.occurrences = 0

    def add(self, change_ms: float) -> None:
        self._seen_ms = min(max(self._seen_ms + change_ms, 0.0), self._limit_ms)
        if self._seen_ms == self._limit_ms and not self.confirmed:
            self.confirmed = True
            self.occurrences += 1
        elif not self._seen_ms:
            self.confirmed = False

    @property
    def back_off(self) -> int:
        """The factor by which relapses lengthen the recovery."""
        return 1 << min(max(0, self.occurrences - 1), DOUBLINGS_MAX)


class _SlowSuspicion(_Suspicion):
    """A suspicion that a node is slow. It names the cause that most of its evidence has shown."""

    def __init__(self, limit_ms: int) -> None:
        super().__init__(limit_ms)
        self._causes: dict[Cause, float] = {}
        self.cause, self.slowdown = Cause.UNKNOWN, 0.0

    def add_evidence(self, speed: Speed, weight_ms: float) -> None:
        if not self._seen_ms:
            self._causes.clear()
        # Old evidence fades, so that a new cause can replace an old one.
        kept = max(0.0, 1 - weight_ms / self._limit_ms)
        self._causes = {cause: weight * kept for cause, weight in self._causes.items()}
        # Evidence without a cause does not refute one. For example, a log is idle while its node receives snapshots.
        cause = self.cause if self.confirmed and speed.cause is Cause.UNKNOWN else speed.cause
        self._causes[cause] = self._causes.get(cause, 0.0) + weight_ms
        self.cause, self.slowdown = max(self._causes, key=self._causes.__getitem__), speed.slowdown
        self.add(weight_ms)


class Judge:
    """The verdict on one node, and the memory from which the next verdict follows."""

    def __init__(self, periods: Periods, slowdown_max: int) -> None:
        self.verdict = Verdict()
        self._periods = periods
        # With a `slowdown_max` of 1, leaders never wait. That does not make every slightly slower node faulty.
        self._slowdown_max = max(2, slowdown_max)
        self._full = _Suspicion(periods.report_ms)
        self._stalled = _Suspicion(periods.stuck_ms)
        self._sets_pace = _SlowSuspicion(periods.window_ms)
        """That the node sets the pace."""
        self._beyond_limit = _SlowSuspicion(periods.judge_ms)
        """That the node exceeds `slowdown_max`."""
        self._left_behind = False
        """Whether the node has lagged since it was found too slow."""
        self._probation_ms = self._well_ms = 0

    def update(self, evidence: Evidence, elapsed_ms: int) -> Verdict:
        """Account for `elapsed_ms` in which the evidence held, and return the new verdict."""
        self._note_full(evidence, elapsed_ms)
        if self._full.confirmed and evidence.speed is not None and evidence.speed.cause is Cause.UNKNOWN:
            evidence = replace(evidence, speed=None)  # The full disk explains why the node stores so little.
        self._note_stalled(evidence, elapsed_ms)
        self._note_slower(evidence.speed, elapsed_ms + self._lost_ms(evidence))
        self._note_too_slow(evidence, elapsed_ms)
        self._left_behind = self._beyond_limit.confirmed and (self._left_behind or evidence.lagging)
        self._count_good_time(elapsed_ms)
        self.verdict = self._fault() or self._working(evidence)
        return self.verdict

    def _note_full(self, evidence: Evidence, elapsed_ms: int) -> None:
        periods = self._periods
        # On a volume that is too small, the disk is full again and again.
        recovery_ms = periods.window_ms if evidence.has_room or not self._full.confirmed else periods.probation_ms
        recovered_ms = elapsed_ms * periods.report_ms / (recovery_ms * self._full.back_off)
        self._full.add(elapsed_ms if evidence.disk_full else -recovered_ms)

    def _note_stalled(self, evidence: Evidence, elapsed_ms: int) -> None:
        speed = evidence.speed
        too_slow = speed is not None and speed.significant and speed.slowdown > self._slowdown_max
        # A far slower disk can look stalled first. Its alarm must not end just before it is found too slow.
        undecided = self._stalled.confirmed and too_slow and not self._beyond_limit.confirmed
        if evidence.disk_stalled:
            self._stalled.add(elapsed_ms)
        elif not undecided:
            self._stalled.add(-elapsed_ms)

    def _lost_ms(self, evidence: Evidence) -> int:
        """Return the paused time that counts. Otherwise, the less a node ran, the later it would be found."""
        if evidence.speed is None or evidence.speed.cause not in (Cause.PAUSES, Cause.CPU):
            return 0
        return min(evidence.paused_ms, self._periods.report_ms)  # One long pause is still no fault.

    def _note_slower(self, speed: Speed | None, elapsed_ms: int) -> None:
        if speed is None or not speed.significant or speed.slowdown < SLOWER:
            self._sets_pace.add(-elapsed_ms)
        elif speed.without_snapshots is None:  # Nodes write their snapshots at different times.
            self._sets_pace.add_evidence(speed, elapsed_ms)
        elif speed.cause is Cause.SLOW_DISK and speed.without_snapshots >= SLOWER:
            # A slow disk on a small volume writes snapshots nearly all the time.
            self._sets_pace.add_evidence(replace(speed, slowdown=speed.without_snapshots), elapsed_ms)

    def _note_too_slow(self, evidence: Evidence, elapsed_ms: int) -> None:
        speed, limit = evidence.speed, self._slowdown_max
        if speed is not None and speed.without_snapshots is not None and evidence.has_room:
            # Only a volume below the minimum size makes a node's snapshots its own fault.
            speed = replace(speed, slowdown=speed.without_snapshots)
        if speed is not None and speed.significant and speed.slowdown > limit:
            elapsed_ms += self._lost_ms(evidence)
            self._beyond_limit.add_evidence(speed, self._weight(speed) * elapsed_ms)
        elif evidence.stuck:
            return  # A node that stores nothing looks idle between its transfers, which does not show that it is fast.
        elif speed is not None and speed.slowdown <= limit and not self._beyond_limit.confirmed:
            # In a long step, the slowdown swings around its mean. A value just within the limit proves little.
            margin = min(1.0, (limit - speed.slowdown) / (limit - 1)) if speed.significant else 1.0
            self._beyond_limit.add(-2 * margin * elapsed_ms)
        elif speed is not None and speed.slowdown <= limit * RECOVERED:
            self._beyond_limit.add(-2 * elapsed_ms)
        elif not evidence.lagging and (speed is None or not speed.significant):
            # Without any load, a repaired node could never prove itself, so its fault slowly expires.
            self._beyond_limit.add(-elapsed_ms / 2)

    def _count_good_time(self, elapsed_ms: int) -> None:
        if self._beyond_limit.confirmed:
            self._probation_ms = self._periods.probation_ms * self._beyond_limit.back_off
        else:
            self._probation_ms = max(0, self._probation_ms - elapsed_ms)
        self._well_ms = 0 if self._probation_ms or self._full.confirmed else self._well_ms + elapsed_ms
        if self._well_ms > FORGIVEN_PROBATIONS * self._periods.probation_ms:
            self._beyond_limit.occurrences = self._full.occurrences = 0

    def _fault(self) -> Verdict | None:
        slow = self._beyond_limit
        # A slow node can fill its volume before it has stored its snapshots, so the root cause comes first.
        if slow.confirmed and slow.cause in (Cause.SLOW_DISK, Cause.CPU, Cause.PAUSES) and not self._stalled.confirmed:
            return Verdict(State.UNFIT, slow.cause, slow.slowdown)
        if self._full.confirmed:
            return Verdict(State.UNFIT, Cause.FULL_DISK)
        if self._stalled.confirmed:
            return Verdict(State.UNFIT, Cause.STALLED_DISK)
        # A distant node responds late but keeps up. That is no fault, unless the node has found a cause in itself.
        if slow.confirmed and (self._left_behind or slow.cause is not Cause.UNKNOWN):
            return Verdict(State.UNFIT, slow.cause, slow.slowdown)
        return None

    def _working(self, evidence: Evidence) -> Verdict:
        """Return the verdict on a node without a lasting fault."""
        if not evidence.has_replicas:
            return Verdict(State.EMPTY)
        slower = (self._sets_pace.cause, self._sets_pace.slowdown) if self._sets_pace.confirmed else ()
        if evidence.stuck and not self._is_occupied(evidence):
            return Verdict(State.STUCK)
        if evidence.far_behind or (evidence.lagging and not self.verdict.keeps_up):
            return Verdict(State.CATCHING_UP, *slower)
        if not evidence.measured:
            return Verdict(State.UNKNOWN)
        if self._probation_ms:
            return Verdict(State.FOLLOWING, self._beyond_limit.cause, self._beyond_limit.slowdown)
        return Verdict(State.SLOWER if slower or evidence.limiting else State.FIT, *slower)

    def _is_occupied(self, evidence: Evidence) -> bool:
        """Return whether one leader's entries merely wait behind the node's snapshots, or behind other entries."""
        if evidence.writing_snapshots:
            return True
        speed = evidence.speed
        return speed is not None and speed.cause in (Cause.SLOW_DISK, Cause.CPU) and self._excess(speed) <= 1

    def _weight(self, speed: Speed) -> float:
        """Return how many times the time at this speed counts, from once at the limit to three times at twice that."""
        return 1 + 2 * min(1.0, self._excess(speed))

    def _excess(self, speed: Speed) -> float:
        """Return the share by which the slowdown without snapshots exceeds the limit."""
        return max(0.0, (speed.without_snapshots or speed.slowdown) / self._slowdown_max - 1)
