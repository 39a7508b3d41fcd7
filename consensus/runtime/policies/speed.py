"""Estimate how many times slower than its peers a node is. These are pure functions of the reports.

**The model.** All replicas of a group store the same entries. A node is *busy* while it has entries to store, whether
its link, its CPU or its disk delays them. Its *capacity* is the data that it stores per busy second. Two ratios are
upper limits on its slowdown, so the lower one counts:

* The *backlog ratio* is its busy time, divided by the busy time of a quorum of the other replicas. It is too high if
  several leaders wait for the node.
* The *capacity ratio* is its peers' capacity, divided by its own. It is too high if the node has smaller entries.

**An example.** A job writes 50 MB/s. Nodes 1 and 2 are busy for 10% of the time, so their capacity is 500 MB/s. Node 3
is busy for 80%, so its capacity is 62.5 MB/s. Both ratios are 8. If node 3 also wrote 150 MB/s of snapshots in that
time, it would store 250 MB per busy second, and its slowdown without snapshots would be 2.

A node's event loop can also be *delayed*, because it waits for a core or its process pauses. A delayed leader delays
its followers too, so the ratios would not reveal it. A loop that loses 90% of its time, while its peers lose none, has
a slowdown of 10. The larger of the two slowdowns counts.

Every estimate is relative. If all nodes have slow disks or share too few cores, none of them is slow. `capacity.py`
covers the case that most of them have become slow.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import median_high, median_low

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.policies.usage import Usage
from paramserver.consensus.transport.fitness import Observation, Performance

SIGNIFICANT = 0.3
"""A resource that takes less than this share of the time cannot cost a job much, however slow it is."""
MEASURABLE = 0.05
"""Below this share of the time, the samples are too few for a comparison."""
RESOLUTION = 0.005
"""A share of time that was measured as lower than this is rounded up, so that every ratio is finite."""
STARVED = 0.5
"""An event loop is short of CPU time if it waits for more than this share of the time."""
DELAY_EXPLAINS = 2.0
"""Waits and pauses that slow a node by more than this factor are taken as the reason why it stores entries slowly."""
COMPARABLE = 0.25
"""A peer or a leader counts only if it handles at least this share of the data that it is compared with."""
SLOWDOWN_MEASURED_MAX = 100.0
"""The slowdown of a node that stores nothing."""
SLOWER = 1.75
"""A node is called slower from this slowdown on. Smaller differences are noise."""
SNAPSHOT_FACTOR_USUAL = 1.5
"""On an ample volume, snapshots get a third of the disk (`disk_share.py`)."""
DISK_EXPLAINS = 0.6
"""The disk is the cause if entries wait for it during this share of the time in which the node is busy."""


@dataclass(frozen=True, slots=True)
class Speed:
    """One measurement. The judge reads `slowdown`, `significant` and `own_fault`. The rest is for the diagnosis."""

    slowdown: float
    significant: bool = True
    """Whether the slow resource takes enough time to limit a job."""
    without_snapshots: float | None = None
    """While the node writes snapshots, the slowdown that would remain without them."""
    disk: float = 0.0
    """The slowdown of the disk, counting all that it writes, or 0 if the entries mostly wait for something else."""
    writes_wait_for_core: bool = False
    """Whether the node waits so much longer for a core than its peers that `disk` may measure that wait instead."""
    starvation: float = 0.0
    """The slowdown of the event loop from waiting for a core, or 0 if it waits little."""
    pauses: float = 0.0
    """The slowdown of the event loop from pauses, or 0 if it pauses little."""
    delayed: bool = False
    """Whether `starvation` or `pauses` explains the slowdown."""

    @property
    def own_fault(self) -> bool:
        """Whether the node has found the reason for the slowdown in itself, so that distance cannot explain it."""
        snapshots_take_disk = self.disk > 0 and self.without_snapshots is not None
        too_many_snapshots = snapshots_take_disk and self.slowdown > SLOWER * SNAPSHOT_FACTOR_USUAL
        return self.delayed or self.disk >= SLOWER or too_many_snapshots

    def of_event_loop(self) -> Speed | None:
        """Return the speed that the delays of the event loop alone would give, or None if there are none."""
        delay = max(self.starvation, self.pauses)
        return Speed(delay, starvation=self.starvation, pauses=self.pauses, delayed=True) if delay else None


def performance_of(usage: Usage, as_leader: Observation, as_follower: Sequence[Observation]) -> Performance:
    """Combine a node's usage with the observations of its replicas, which it and its leaders have made."""
    observations = [as_leader, *as_follower]
    # Leaders do not measure a group that has lost a replica, but its entries keep the disk busy too.
    stored = max(sum(one.stored_bytes_per_s for one in observations), usage.log_bytes_per_s)
    capacity = stored / _busy(usage, observations)
    # A slow leader keeps its followers busy, so the best rate that another leader has seen is a lower limit.
    for one in as_follower:
        if one.stored_bytes_per_s >= COMPARABLE * stored / len(observations):
            capacity = max(capacity, one.stored_bytes_per_s / max(one.busy, usage.disk_busy, RESOLUTION))
    return Performance(
        stored_bytes_per_s=stored,
        capacity_bytes_per_s=capacity,
        cpu_running=usage.cpu_running,
        cpu_waiting=usage.cpu_waiting,
        paused=usage.paused,
    )


def disk_bytes_per_s(usage: Usage, own: Performance) -> float:
    """Return all that the disk writes, per second in which entries wait for it."""
    stored = max(own.stored_bytes_per_s, usage.log_bytes_per_s + usage.received_bytes_per_s)
    return (stored + usage.snapshot_bytes_per_s) / _disk_time(usage)


def _disk_time(usage: Usage) -> float:
    return max(usage.disk_busy, usage.awaiting_snapshots, RESOLUTION)


def shortfall(expected_bytes_per_s: float, bytes_per_s: float) -> float:
    """Return how many times the expected rate exceeds the other, up to `SLOWDOWN_MEASURED_MAX`."""
    if not expected_bytes_per_s:
        return 0.0
    return expected_bytes_per_s / max(bytes_per_s, expected_bytes_per_s / SLOWDOWN_MEASURED_MAX)


def only_sends(usage: Usage, as_leader: Observation, as_follower: Sequence[Observation]) -> bool:
    """Return whether a node has mostly waited for its own entries to reach its followers.

    Either its link or their speed may be the reason, so such a time says nothing new about the node.
    """
    if max(usage.cpu_waiting, usage.paused) >= STARVED:
        return False
    return as_leader.others_busy >= SIGNIFICANT > _busy(usage, [as_leader, *as_follower])


def _busy(usage: Usage, observations: Sequence[Observation]) -> float:
    """Return the share of time in which a node had entries from any leader to store."""
    shares = [one.busy for one in observations]
    # The leaders of a step normally send at the same time. While they are paced, each sends when its turn comes.
    together = sum(shares) if any(one.paced for one in observations) else max(shares, default=0.0)
    return min(1.0, max(together, usage.disk_busy, RESOLUTION))


def relative_speed(
    usage: Usage,
    as_leader: Observation,
    as_follower: Sequence[Observation],
    peers: Sequence[Performance],
    decline: float = 0.0,
) -> Speed | None:
    """Return the speed of a node relative to its peers, or None if it has had too little to do.

    `decline` is a lower limit on the slowdown of its disk, from `capacity.py`.
    """
    if not peers:
        return None
    storing = _storing(usage, as_leader, as_follower, peers, decline)
    starvation, pauses = _starvation(usage, peers), _pauses(usage, peers)
    if not (delay := max(starvation, pauses)):
        return storing
    if storing is None or not storing.significant or storing.slowdown < delay:
        return Speed(delay, starvation=starvation, pauses=pauses, delayed=True)
    if delay > DELAY_EXPLAINS:
        return Speed(storing.slowdown, starvation=starvation, pauses=pauses, delayed=True)
    return replace(storing, starvation=starvation, pauses=pauses)


def backlog_ratio(observation: Observation) -> float:
    """Return the time that a node needs for one leader's entries, divided by the time that the other replicas need.

    If several leaders wait for the node, each sees all of its time but only a part of the other replicas' time. The
    ratio is therefore an upper limit on the slowdown.
    """
    admitted, stored = observation.admitted_bytes_per_s, observation.stored_bytes_per_s
    # A node that is always busy and still falls behind would need more time than there is.
    falls_behind = observation.busy > 1 - MEASURABLE and admitted > stored
    needed_time = observation.busy * (shortfall(admitted, stored) if falls_behind else 1.0)
    return needed_time / max(observation.others_busy, RESOLUTION)


def _storing(
    usage: Usage,
    as_leader: Observation,
    as_follower: Sequence[Observation],
    peers: Sequence[Performance],
    decline: float,
) -> Speed | None:
    observations = [as_leader, *as_follower]
    if all(max(one.busy, one.others_busy) < MEASURABLE for one in observations):
        return None
    own, busy = performance_of(usage, as_leader, as_follower), _busy(usage, observations)
    comparable = [one for one in peers if one.stored_bytes_per_s >= COMPARABLE * own.stored_bytes_per_s]
    capacities = [one.capacity_bytes_per_s for one in comparable if one.capacity_bytes_per_s]
    if not capacities:
        return None
    usual_capacity = median_low(capacities)
    worst_backlog_ratio = max(backlog_ratio(_with_unseen_backlog(one, usage)) for one in observations)
    waits_for_disk = _disk_time(usage) > busy * DISK_EXPLAINS

    def slowdown_at(capacity: float) -> float:
        return max(decline, min(shortfall(usual_capacity, capacity), worst_backlog_ratio))

    snapshotting = usage.snapshot_bytes_per_s > MEASURABLE * own.stored_bytes_per_s
    # Snapshots take no time from entries that wait for something other than the disk.
    snapshot_capacity = usage.snapshot_bytes_per_s / busy if waits_for_disk else 0.0
    return Speed(
        slowdown_at(own.capacity_bytes_per_s),
        significant=busy >= SIGNIFICANT,
        without_snapshots=slowdown_at(own.capacity_bytes_per_s + snapshot_capacity) if snapshotting else None,
        disk=slowdown_at(disk_bytes_per_s(usage, own)) if waits_for_disk else 0.0,
        writes_wait_for_core=usage.cpu_waiting >= MEASURABLE and _relative_stretch(usage, peers) > DELAY_EXPLAINS,
    )


def _with_unseen_backlog(observation: Observation, usage: Usage) -> Observation:
    """A replica that waits for a snapshot looks idle to its leader, even while its disk still stores older entries."""
    if not observation.needs_snapshot:
        return observation
    return replace(observation, busy=max(observation.busy, min(1.0, usage.disk_busy + usage.paused)))


def _starvation(usage: Usage, peers: Sequence[Performance]) -> float:
    measured = [one for one in peers if one.cpu_running]
    if usage.cpu_waiting < STARVED or not measured:
        return 0.0
    # On an overloaded machine, a busier node waits longer without being slower. It waits as long per unit of work.
    per_work = _relative_stretch(usage, peers)
    per_time = _time_left(median_high(one.cpu_waiting for one in measured)) / _time_left(usage.cpu_waiting)
    return min(per_work, per_time)


def _pauses(usage: Usage, peers: Sequence[Performance]) -> float:
    if usage.paused - usage.cpu_waiting < STARVED:
        return 0.0  # A loop that waits for a core misses its ticks too.
    return _time_left(median_high(one.paused for one in peers)) / _time_left(usage.paused)


def _relative_stretch(usage: Usage, peers: Sequence[Performance]) -> float:
    """Return how many times longer than on its peers a node's work takes, because it waits for a core."""
    usual = [_stretch(one.cpu_running, one.cpu_waiting) for one in peers if one.cpu_running]
    return _stretch(usage.cpu_running, usage.cpu_waiting) / median_high(usual or [1.0])


def _stretch(running: float, waiting: float) -> float:
    """Return the time that work takes, relative to its time on a free core."""
    return 1 + waiting / max(running, RESOLUTION)


def _time_left(lost: float) -> float:
    return max(1 - lost, RESOLUTION)
