"""Divide a node's volume between the snapshots and the log of all its groups (W9 log-fits-volume).

The *state* is the total size of the node's replicas. The *volume* is the free space plus the space that the log and the
snapshots already use, so it shrinks when other files grow. The budget has three rules:

* Twice the state is set aside for snapshots, because a node that catches up can receive all of them at once.
* When the log has used half of the rest, the groups in its oldest segments compact their logs. The other half takes the
  entries that arrive meanwhile. `disk_share.py` makes sure that they fit.
* The log never takes the space that the next snapshots need. The node reports a full disk instead.

With ample space, each group's own threshold (`RuntimeOptions.snapshot_due`) is reached first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.runtime.policies.volume import Volume
from paramserver.consensus.runtime.services import FILES_THREAD, Services
from paramserver.consensus.runtime.snapshots.manager import SnapshotManager
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.transport.fitness import Cause, Verdict

SEGMENT_BYTES = WalOptions().segment_bytes
SEGMENTS_MIN = 3
"""A log needs an active segment, a spare, and one segment that is being compacted."""
SEGMENTS_OPEN = 2
"""The active segment and its spare, which no snapshot can release."""
SNAPSHOT_COPIES = 2
"""A node keeps each snapshot until its successor is complete, and may receive all successors at once."""
LOG_STATES_MIN = 1
"""The smallest volume has this many times the state for the log, which must outlast the transfer of all snapshots."""
EXTRA_SPARES_MAX = 16
"""This keeps the unused files of a very large state at 1 GiB."""
COMPACT_SHARE = 1 / 2
"""The share of the log's space at which snapshots begin. The rest takes the entries that arrive meanwhile."""
GROWTH_SHARE = 1 / 2
"""The share of that rest which the log is planned to take. The remainder is a margin for slow snapshots."""

# These are shares of the state.
STEP_SHARE = 1 / 3
"""One step logs one gradient per weight, and a state usually has at least three values per weight."""
COMPACT_SHARE_MIN = 1 / 8
"""The least log between two rounds of snapshots, so that a tight volume writes at most eight times its log in them."""
HEADERS_SHARE = 1 / 256
"""A margin for the headers and checksums in the files of snapshots."""

# These are shares of a segment, so that they shrink with it. The sizes are those for the default of 64 MiB.
RESERVE_SHARE = WalOptions().reserve_bytes / SEGMENT_BYTES
"""The log's reserve file (4 MiB)."""
RESERVE_FILES = 2
"""A reserve file that was used is replaced before it can be deleted."""
BLOCKS_SHARE = 1 / 64
"""A margin for the last, partly filled block of each snapshot's file (1 MiB)."""
NEGLIGIBLE_SHARE = 1 / 16
"""A part of a step that is not worth a spare segment (4 MiB). Otherwise, even a tiny model would get one."""
GROWTH_SHARE_MIN = 1 / 16
"""The log may grow by this much during a round of snapshots on any volume (4 MiB), so that training never stops."""

SPARES_SHARE = 1 / 3
"""The share of the segments beyond `SEGMENTS_MIN` that may be spares. Each of them makes snapshots more frequent."""
COMPACT_MS = 100
"""The interval between checks of the log's size. A fast disk writes about one segment in this time."""
MEASURE_MS = 250
"""The interval between measurements of a full disk. Otherwise, the growth of the log triggers them."""
DENIED_TRIAL_MS, QUOTA_TRIAL_MS = 1000, 60_000
"""The intervals between trial allocations on a full disk, and under a quota, which the operator may have raised."""


def volume_bytes_min(state_bytes: int, segment_bytes: int = SEGMENT_BYTES) -> int:
    """Return the smallest volume on which a node with that state can train and recover indefinitely."""
    states = SNAPSHOT_COPIES + LOG_STATES_MIN
    return states * state_bytes + SEGMENTS_MIN * segment_bytes + _reserve_bytes(segment_bytes)


def log_bytes_max(state_bytes: int, volume_bytes: int) -> int:
    """Estimate the log that a node with default settings writes between two snapshots of its complete state."""
    due_bytes = RuntimeOptions().snapshot_due_bytes(state_bytes)
    return min(due_bytes, max(SEGMENT_BYTES, _compact_at_bytes(state_bytes, volume_bytes, SEGMENT_BYTES)))


def _reserve_bytes(segment_bytes: int) -> int:
    return int(RESERVE_FILES * RESERVE_SHARE * segment_bytes)


def _segments(state_bytes: int, volume_bytes: int, segment_bytes: int) -> int:
    """Return the number of segments that fit beside the snapshots and the log's reserve files."""
    rest_bytes = volume_bytes - _on_disk(SNAPSHOT_COPIES * state_bytes, segment_bytes) - _reserve_bytes(segment_bytes)
    return rest_bytes // segment_bytes


def _on_disk(snapshot_bytes: int, segment_bytes: int) -> int:
    """The files of snapshots have headers, and fill whole blocks."""
    return snapshot_bytes + int(HEADERS_SHARE * snapshot_bytes) + int(BLOCKS_SHARE * segment_bytes)


def _compact_at_bytes(state_bytes: int, volume_bytes: int, segment_bytes: int) -> int:
    unused = SEGMENTS_OPEN + _extra_spares(state_bytes, volume_bytes, segment_bytes)
    log_bytes = (_segments(state_bytes, volume_bytes, segment_bytes) - unused) * segment_bytes
    return int(max(COMPACT_SHARE_MIN * state_bytes, COMPACT_SHARE * log_bytes))


def _extra_spares(state_bytes: int, volume_bytes: int, segment_bytes: int) -> int:
    """Return the segments for the rest of a step, as far as they fit."""
    rounding_bytes = int((1 - NEGLIGIBLE_SHARE) * segment_bytes)
    wanted = (int(STEP_SHARE * state_bytes) + rounding_bytes) // segment_bytes
    affordable = int(SPARES_SHARE * (_segments(state_bytes, volume_bytes, segment_bytes) - SEGMENTS_MIN))
    return max(0, min(wanted, affordable, EXTRA_SPARES_MAX))


class DiskBudget:
    """The budget of one node. `groups` is the node's own mapping, so it always shows the current groups."""

    def __init__(
        self, services: Services, groups: Mapping[GroupId, GroupHandle], verdict_of: Callable[[NodeId], Verdict]
    ) -> None:
        self._verdict_of = verdict_of
        self._services = services
        self._groups = groups
        self.volume = Volume(services)
        self.volume_bytes = 0
        """The latest measurement, or 0 before the first."""
        self.has_room = True
        """Whether that measurement reaches `volume_bytes_min`."""
        self._workable_volume_bytes = 0
        """The latest measurement that left room for the live log and the next snapshots."""
        self._measuring = False
        self._measured_at_bytes = self._measured_ms = self._compacted_ms = self._tried_ms = 0

    def tick(self, now_ms: int) -> None:
        if now_ms - self._compacted_ms < COMPACT_MS:
            return
        self._compacted_ms = now_ms
        services, space = self._services, self._services.writer.space
        grown_bytes = services.share.logged_bytes - self._measured_at_bytes
        if not self.volume_bytes:
            grown_bytes += len(space.closed) * space.segment_bytes
        stuck = self._is_short() and now_ms - self._measured_ms >= MEASURE_MS
        if not self._measuring and (stuck or grown_bytes >= services.options.burst_bytes):
            self._measuring, self._measured_ms, self._measured_at_bytes = True, now_ms, services.share.logged_bytes
            self._measure(now_ms)
        if self.volume_bytes:
            replicas = {group: handle.snapshots for group, handle in self._groups.items() if handle.snapshots}
            self._limit(replicas)
            self._compact(replicas)

    def _is_short(self) -> bool:
        """Return whether the log or a snapshot lacks space, or recently did."""
        return self._services.writer.full() or self._verdict_of(self._services.node).cause is Cause.FULL_DISK

    def _measure(self, now_ms: int) -> None:
        services, space = self._services, self._services.writer.space
        state_bytes = sum(one.snapshots.writer.state_bytes for one in self._groups.values() if one.snapshots)
        log_bytes = (len(space.closed) + SEGMENTS_MIN + space.extra_spares) * space.segment_bytes
        needed_bytes = log_bytes + _on_disk(SNAPSHOT_COPIES * state_bytes, space.segment_bytes)
        since_ms = now_ms - self._tried_ms
        denied = self._is_short() and since_ms >= DENIED_TRIAL_MS
        again = denied or (self.volume.quota_bytes > 0 and since_ms >= QUOTA_TRIAL_MS)
        if again:
            self._tried_ms = now_ms

        def measure() -> int:
            self.volume.check_quota(needed_bytes, again=again)
            return self.volume.usable_bytes()

        services.run(FILES_THREAD, measure, self._measured)

    def _measured(self, volume_bytes: int) -> None:
        self._measuring, self.volume_bytes = False, volume_bytes

    def _limit(self, replicas: Mapping[GroupId, SnapshotManager]) -> None:
        """Keep the room that is needed to replace all snapshots, one at a time."""
        space = self._services.writer.space
        sizes = {one: (one.writer.state_bytes, one.newest.size_bytes if one.newest else 0) for one in replicas.values()}
        # A transfer keeps a second snapshot on disk, on both of its ends, however long it takes.
        second = [min(pair) for one, pair in sizes.items() if one.transferring]
        second.append(max((min(pair) for one, pair in sizes.items() if not one.transferring), default=0))
        needed = sum(map(max, sizes.values())) + sum(second)
        bytes_max = self.volume_bytes - _on_disk(needed, space.segment_bytes)
        if bytes_max > (len(space.closed) + SEGMENTS_OPEN) * space.segment_bytes:
            self._workable_volume_bytes = self.volume_bytes
        # The spares exist for the moment when other files fill the volume, so they must outlast that.
        spares = _extra_spares(
            sum(state for state, _ in sizes.values()), self._workable_volume_bytes, space.segment_bytes
        )
        if (bytes_max, spares) != (space.bytes_max, space.extra_spares):
            space.bytes_max, space.extra_spares, space.changed = bytes_max, spares, True
            if any(one.transferring for one in sizes):
                # The log of a node that receives a snapshot is idle. Releasing nothing makes it adapt its files.
                self._services.writer.release(next(iter(replicas)), 0)

    def _compact(self, replicas: Mapping[GroupId, SnapshotManager]) -> None:
        services, space = self._services, self._services.writer.space
        state_bytes = sum(one.writer.state_bytes for one in replicas.values())
        at_bytes = _compact_at_bytes(state_bytes, self.volume_bytes, space.segment_bytes)
        # The bursts at the start and at the end of a snapshot are not held back, and can fill a segment.
        planned_bytes = max(0, min(int(GROWTH_SHARE * at_bytes), at_bytes - space.segment_bytes))
        growth_bytes = planned_bytes + int(GROWTH_SHARE_MIN * space.segment_bytes)
        services.share.log_per_snapshot_byte = growth_bytes / max(1, state_bytes)
        self.has_room = self.volume_bytes >= volume_bytes_min(state_bytes, space.segment_bytes)
        closed = space.closed
        # The log also reports a full disk when it lacks file descriptors, and snapshots do not help with that.
        wanted_bytes = (len(closed) + SEGMENTS_MIN + space.extra_spares) * space.segment_bytes
        full = services.writer.full() and (space.bytes_max or 0) < wanted_bytes
        for position, last_indexes in enumerate(closed):
            age_bytes = (len(closed) - position) * space.segment_bytes
            if age_bytes <= at_bytes and not full:
                return
            overdue = COMPACT_SHARE * age_bytes > at_bytes  # The log has used all of its space.
            for group, index in last_indexes.items():
                if group in replicas:
                    urgent = full or overdue or self._kept_in_vain(self._groups[group], index)
                    replicas[group].compact(index, urgent=urgent)

    def _kept_in_vain(self, handle: GroupHandle, index: int) -> bool:
        """Return whether only followers that were left behind lack that entry. They must not fill this volume."""
        positions = handle.core.positions() if handle.core is not None and handle.leads else {}
        lacking = [handle.node_of(replica) for replica, stored in positions.items() if stored < index]
        return bool(lacking) and not any(self._verdict_of(node).awaited for node in lacking)
