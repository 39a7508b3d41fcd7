"""Estimate how many times slower than its peers a node is, and why. These are pure functions of the reports.

A node can be slow in three ways, and the largest slowdown counts:

* It stores entries slowly. This covers its disk, its link and its CPU alike.
* Its event loop waits for a core. A leader that waits delays its followers too, so their speeds would not reveal it.
* Its event loop is paused.

Every estimate is relative. If all nodes have slow disks or share too few cores, none of them is slow.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import median_high, median_low

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.policies.usage import Usage
from paramserver.consensus.transport.fitness import Cause, Observation, Performance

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
    slowdown: float
    cause: Cause
    significant: bool
    """Whether the slow resource takes enough time to limit a job."""
    without_snapshots: float | None = None
    """While the node writes snapshots, which every node does at some time, the slowdown that remains without them."""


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


def proven(performance: Performance, usage: Usage) -> Performance:
    """Limit the capacity that a node reports to the rate that its own log has certainly reached.

    An entry counts when it is stored, although its time may belong to an earlier interval. Under a light load, that can
    double the capacity, and a healthy peer that is catching up would look slow in comparison.
    """
    certain = max(0.0, usage.log_bytes_per_s - usage.one_entry_bytes_per_s) / max(usage.disk_busy, RESOLUTION)
    return replace(performance, capacity_bytes_per_s=min(performance.capacity_bytes_per_s, certain))


def best_of(performances: Sequence[Performance]) -> Performance:
    """Return the latest performance, with the highest capacity that the node has recently shown under load.

    A node that waits for a slower one has little to measure, so its latest capacity would understate its speed.
    """
    most = max(one.stored_bytes_per_s for one in performances)
    capacity = max(one.capacity_bytes_per_s for one in performances if one.stored_bytes_per_s >= COMPARABLE * most)
    return replace(performances[-1], stored_bytes_per_s=most, capacity_bytes_per_s=capacity)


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
    usage: Usage, as_leader: Observation, as_follower: Sequence[Observation], peers: Sequence[Performance]
) -> Speed | None:
    """Return the speed of a node relative to its peers, or None if it has had too little to do."""
    if not peers:
        return None
    storing = _storing(usage, as_leader, as_follower, peers)
    # Waiting for a core also makes writes look slow, so that cause comes first.
    if delay := _delay(usage, peers):
        if storing is None or not storing.significant or storing.slowdown < delay.slowdown:
            return delay
        if delay.slowdown > DELAY_EXPLAINS:
            return Speed(storing.slowdown, delay.cause, significant=True)
    return storing


def speed_while_loading(before: Speed | None, usage: Usage, peers: Sequence[Performance]) -> Speed | None:
    """Return the speed of a node that is loading a snapshot, which delays all its groups, however fast the node is.

    Only waits and pauses that began `before` still count. A node that hardly runs loads one snapshot after another.
    """
    was_delayed = before is not None and before.cause in (Cause.CPU, Cause.PAUSES)
    return _delay(usage, peers) if was_delayed and peers else None


def backlog_ratio(observation: Observation) -> float:
    """Return the time that a node needs for one leader's entries, divided by the time that the other replicas need.

    If several leaders wait for the node, each sees all of its time but only a part of the other replicas' time. The
    ratio is therefore an upper limit on the slowdown.
    """
    admitted, stored = observation.admitted_bytes_per_s, observation.stored_bytes_per_s
    # A node that is always busy and still falls behind would need more time than there is.
    falls_behind = observation.busy > 1 - MEASURABLE and admitted > stored
    shortfall = admitted / max(stored, admitted / SLOWDOWN_MEASURED_MAX) if falls_behind else 1.0
    return observation.busy * shortfall / max(observation.others_busy, RESOLUTION)


def _storing(
    usage: Usage, as_leader: Observation, as_follower: Sequence[Observation], peers: Sequence[Performance]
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

    def slowdown_at(capacity: float) -> float:
        # Nodes with smaller entries have a lower capacity without being slower, so this ratio is an upper limit too.
        capacity_ratio = usual_capacity / max(capacity, usual_capacity / SLOWDOWN_MEASURED_MAX)
        return min(capacity_ratio, worst_backlog_ratio)

    slowdown = slowdown_at(own.capacity_bytes_per_s)
    snapshotting = usage.snapshot_bytes_per_s > MEASURABLE * own.stored_bytes_per_s
    disk_time = max(usage.disk_busy, usage.awaiting_snapshots, RESOLUTION)
    written = max(own.stored_bytes_per_s, usage.log_bytes_per_s + usage.received_bytes_per_s)
    disk_slowdown = slowdown_at((written + usage.snapshot_bytes_per_s) / disk_time)
    cause = Cause.UNKNOWN
    without_snapshots = slowdown  # Snapshots excuse nothing while the entries wait for something other than the disk.
    if disk_time > busy * DISK_EXPLAINS:
        without_snapshots = slowdown_at(own.capacity_bytes_per_s + usage.snapshot_bytes_per_s / busy)
        if usage.cpu_waiting >= SIGNIFICANT and _relative_stretch(usage, peers) > DELAY_EXPLAINS:
            cause = Cause.UNKNOWN  # Its writes wait for a core too, so their duration says nothing about the disk.
        elif disk_slowdown >= SLOWER:
            cause = Cause.SLOW_DISK
        elif snapshotting and slowdown > SLOWER * SNAPSHOT_FACTOR_USUAL:
            cause = Cause.SMALL_VOLUME
    return Speed(slowdown, cause, busy >= SIGNIFICANT, without_snapshots if snapshotting else None)


def _with_unseen_backlog(observation: Observation, usage: Usage) -> Observation:
    """A replica that waits for a snapshot looks idle to its leader, even while its disk still stores older entries."""
    if not observation.needs_snapshot:
        return observation
    return replace(observation, busy=max(observation.busy, min(1.0, usage.disk_busy + usage.paused)))


def _delay(usage: Usage, peers: Sequence[Performance]) -> Speed | None:
    delays = [_starvation(usage, peers), _pauses(usage, peers)]
    return max(filter(None, delays), key=lambda one: one.slowdown, default=None)


def _starvation(usage: Usage, peers: Sequence[Performance]) -> Speed | None:
    measured = [one for one in peers if one.cpu_running]
    if usage.cpu_waiting < STARVED or not measured:
        return None
    # On an overloaded machine, a busier node waits longer without being slower. It waits as long per unit of work.
    per_work = _relative_stretch(usage, peers)
    per_time = _time_left(median_high(one.cpu_waiting for one in measured)) / _time_left(usage.cpu_waiting)
    return Speed(min(per_work, per_time), Cause.CPU, significant=True)


def _pauses(usage: Usage, peers: Sequence[Performance]) -> Speed | None:
    if usage.paused - usage.cpu_waiting < STARVED:
        return None  # A loop that waits for a core misses its ticks too.
    slowdown = _time_left(median_high(one.paused for one in peers)) / _time_left(usage.paused)
    return Speed(slowdown, Cause.PAUSES, significant=True)


def _relative_stretch(usage: Usage, peers: Sequence[Performance]) -> float:
    """Return how many times longer than on its peers a node's work takes, because it waits for a core."""
    usual = [_stretch(one.cpu_running, one.cpu_waiting) for one in peers if one.cpu_running]
    return _stretch(usage.cpu_running, usage.cpu_waiting) / median_high(usual or [1.0])


def _stretch(running: float, waiting: float) -> float:
    """Return the time that work takes, relative to its time on a free core."""
    return 1 + waiting / max(running, RESOLUTION)


def _time_left(lost: float) -> float:
    return max(1 - lost, RESOLUTION)
