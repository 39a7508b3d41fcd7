"""Measure how the replicas of the groups that this node leads keep up. This module decides nothing.

The measurements are summed per node. They include this node's own replicas, because a leader stores the same entries
as its followers.

A node's *lag* is the committed data that it lacks. A node is *busy* while it has entries to store, whatever delays
them: its link, its CPU or its disk. Entries count by their size relative to a typical entry, so that locks or a small
job beside a large one do not make a fast node look busy.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Core, GroupId, NodeId, ReplicaId, Status
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.policies.periods import Periods, RecentTotal
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.runtime.snapshots.manager import SnapshotManager
from paramserver.consensus.transport.fitness import Observation

IDLE_SAMPLES = 5
"""A sample without any backlog stays valid for this many intervals, unless a command arrives."""
HISTORY_MS, HISTORY_MAX = 500, 1024
"""The interval between the commit indexes that a group remembers, and their maximum number."""


@dataclass(slots=True)
class LedGroup:
    """A group that this node leads, as of the previous sample."""

    handle: GroupHandle
    core: Core
    snapshots: SnapshotManager
    admitted_bytes: int
    """The total size of the commands that have entered the log."""
    flushed_index: int
    positions: Mapping[ReplicaId, tuple[int, int]] = field(default_factory=dict)
    """The last index that each responsive follower has stored, and the last that it has applied."""
    commits: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=HISTORY_MAX))
    """Recent (time, commit index) pairs."""


@dataclass(slots=True)
class Progress:
    """One node's replicas in the latest sample."""

    lag_bytes: int = 0
    lag_ms: int = 0
    needs_snapshot: bool = False
    stored_bytes: int = 0
    """The data that they have stored since the previous sample."""


@dataclass(slots=True)
class _Backlog:
    """The data that one node has to store, and the same for a quorum without it, in the latest sample."""

    own_bytes: int = 0
    others_bytes: int = 0


class _History:
    """One node's replicas over the last seconds."""

    def __init__(self) -> None:
        self.quiet_ms = 0
        """How long they have lagged without storing anything."""
        self.limiting_until_ms = 0
        self.admitted_bytes, self.stored_bytes = RecentTotal(), RecentTotal()
        self.busy_ms, self.others_busy_ms = RecentTotal(), RecentTotal()
        self.rates = Observation()
        """The rates and shares as of the last complete interval."""


_NO_PROGRESS, _NO_HISTORY = Progress(), _History()
"""The values for a node without measurements. They are never changed."""


class Followers:
    """The measurements of one node. `groups` is the node's own mapping of the groups that are not quiescent."""

    def __init__(self, services: Services, groups: Mapping[GroupId, GroupHandle], periods: Periods) -> None:
        self._services = services
        self._groups = groups
        self._periods = periods
        self.led: dict[GroupId, LedGroup] = {}
        self.progress: dict[NodeId, Progress] = {}
        """The progress of this node and of each responsive follower."""
        self._unmeasured: set[NodeId] = set()
        """The nodes with a replica whose position this leader does not know."""
        self._histories: dict[NodeId, _History] = {}
        self._idle_until_ms = self._paced_until_ms = 0

    def observation(self, node: NodeId, now_ms: int) -> Observation:
        """Return what this node knows about the other node's replicas, or about its own."""
        progress, history = self.progress.get(node, _NO_PROGRESS), self._histories.get(node, _NO_HISTORY)
        lagging = progress.lag_bytes > self._services.options.burst_bytes
        return Observation(
            complete=node not in self._unmeasured,
            lag_bytes=progress.lag_bytes,
            lag_ms=progress.lag_ms,
            needs_snapshot=progress.needs_snapshot,
            stuck=lagging and history.quiet_ms >= self._periods.stuck_ms,
            limiting=now_ms < history.limiting_until_ms,
            paced=now_ms < self._paced_until_ms,
            admitted_bytes_per_s=history.rates.admitted_bytes_per_s,
            stored_bytes_per_s=history.rates.stored_bytes_per_s,
            busy=history.rates.busy,
            others_busy=history.rates.others_busy,
        )

    def note_limiting(self, node: NodeId, now_ms: int) -> None:
        """Record that commands are waiting for the node."""
        self._paced_until_ms = self._history(node).limiting_until_ms = now_ms + self._periods.window_ms

    def close_interval(self, window_ms: float) -> None:
        """Update the rates and shares. `window_ms` is the length of the intervals that they now cover."""
        for history in self._histories.values():
            history.rates = Observation(
                admitted_bytes_per_s=history.admitted_bytes.close() * 1000 / window_ms,
                stored_bytes_per_s=history.stored_bytes.close() * 1000 / window_ms,
                busy=min(1.0, history.busy_ms.close() / window_ms),
                others_busy=min(1.0, history.others_busy_ms.close() / window_ms),
            )

    def _history(self, node: NodeId) -> _History:
        if node not in self._histories:
            self._histories[node] = _History()
        return self._histories[node]

    # --- sampling ---------------------------------------------------------------------------------------------------

    def sample(self, elapsed_ms: int, now_ms: int) -> bool:
        """Measure all led groups. Return False if they are idle, so that the previous sample is still valid."""
        unchanged = self._follow_leadership() and not any(map(_has_admitted, self.led.values()))
        if unchanged and now_ms < self._idle_until_ms:
            return False
        self.progress, self._unmeasured = {}, set()
        backlogs: dict[NodeId, _Backlog] = {}
        for led in self.led.values():
            self._sample_group(led, backlogs, now_ms)

        typical_bytes = self._services.writer.typical_entry_bytes
        for node, backlog in backlogs.items():
            history = self._history(node)
            history.busy_ms.open += elapsed_ms * min(1.0, backlog.own_bytes / typical_bytes)
            history.others_busy_ms.open += elapsed_ms * min(1.0, backlog.others_bytes / typical_bytes)
        for node, progress in self.progress.items():
            history = self._history(node)
            history.quiet_ms = history.quiet_ms + elapsed_ms if progress.lag_bytes and not progress.stored_bytes else 0

        working = self._unmeasured or any(one.lag_bytes for one in self.progress.values())
        working = working or any(led.core.uncommitted_bytes() or led.handle.queue.delayed for led in self.led.values())
        self._idle_until_ms = 0 if working else now_ms + IDLE_SAMPLES * self._periods.sample_ms
        return True

    def _follow_leadership(self) -> bool:
        """Bring `led` up to date, and return whether it already was."""
        unchanged = True
        for group, led in list(self.led.items()):
            if self._groups.get(group) is not led.handle or not led.handle.leads:
                del self.led[group]
                unchanged = False
        for group, handle in self._groups.items():
            if handle.leads and group not in self.led and handle.core and handle.snapshots:
                flushed = handle.core.status().flushed_index
                self.led[group] = LedGroup(handle, handle.core, handle.snapshots, handle.queue.admitted_bytes, flushed)
                unchanged = False
        return unchanged

    def _sample_group(self, led: LedGroup, backlogs: dict[NodeId, _Backlog], now_ms: int) -> None:
        status = led.core.status()
        commit = status.commit_index
        if not led.commits or (commit > led.commits[-1][1] and now_ms - led.commits[-1][0] >= HISTORY_MS):
            led.commits.append((now_ms, commit))

        # These map each responsive node to the data that it has to store, and to the data that it has just stored.
        waiting: dict[NodeId, int] = {}
        stored: Counter[NodeId] = Counter()
        own, above = self._services.node, led.core.bytes_above
        waiting[own] = above(status.flushed_index)
        stored[own] = max(0, above(led.flushed_index) - waiting[own])
        led.flushed_index = status.flushed_index
        self._sample_followers(led, status, waiting, stored, now_ms)

        admitted_bytes = led.handle.queue.admitted_bytes - led.admitted_bytes
        led.admitted_bytes += admitted_bytes
        for node, own_bytes in waiting.items():
            others = sorted(size for other, size in waiting.items() if other != node)
            if len(others) < 2:
                return  # Without this node there would be no quorum to compare it with.
            backlog, history = backlogs.setdefault(node, _Backlog()), self._history(node)
            backlog.own_bytes += own_bytes
            backlog.others_bytes += others[len(others) // 2]
            history.admitted_bytes.open += admitted_bytes
            history.stored_bytes.open += stored[node]

    def _sample_followers(
        self, led: LedGroup, status: Status, waiting: dict[NodeId, int], stored: Counter[NodeId], now_ms: int
    ) -> None:
        above, sender, before = led.core.bytes_above, led.snapshots.sender, led.positions
        led.positions = {one: (at, at - status.unapplied[one]) for one, at in led.core.positions().items()}
        for replica, match in status.match.items():
            if replica not in led.positions or (not match and _is_guess(led.positions[replica][0], status)):
                self._unmeasured.add(led.handle.node_of(replica))

        def lacking_bytes(stored_index: int, applied_index: int) -> int:
            # A follower cannot lead before it has applied its log, so the excess of a long backlog counts as lacking.
            tolerated_bytes = self._services.options.applying_bytes_max // 2 // len(self.led)
            return max(above(stored_index), above(applied_index) - tolerated_bytes)

        for replica, position in led.positions.items():
            node, previous = led.handle.node_of(replica), before.get(replica, position)
            progress = self.progress.setdefault(node, Progress())
            stored[node] = sender.acknowledged_bytes.pop(replica, 0)
            if position[0] < status.first_index - 1:
                progress.needs_snapshot = True
                lacking = led.snapshots.writer.state_bytes + above(status.snapshot_index)
                # While the leader writes the snapshot or the follower loads it, the follower has nothing to store.
                waiting[node] = lacking if sender.is_sending(replica) else 0
            else:
                lacking = waiting[node] = lacking_bytes(*position)
                if previous[0] >= status.first_index - 1:
                    stored[node] += max(0, lacking_bytes(*previous) - lacking)
            progress.stored_bytes += stored[node]
            progress.lag_bytes += max(0, lacking - above(status.commit_index))
            progress.lag_ms = max(progress.lag_ms, _lag_ms(led, position[0], now_ms))


def _has_admitted(led: LedGroup) -> bool:
    return led.handle.queue.admitted_bytes != led.admitted_bytes


def _is_guess(position: int, status: Status) -> bool:
    """Return whether a follower that has acknowledged nothing may lack more than its position shows.

    The leader first assumes that it has the whole log, and lowers that guess with each rejection.
    """
    lacks_whole_log = position < max(1, status.first_index - 1)
    return position >= status.commit_index or not lacks_whole_log


def _lag_ms(led: LedGroup, stored_index: int, now_ms: int) -> int:
    """Return the age of the oldest remembered commit that a follower lacks."""
    since_ms = now_ms
    for at_ms, commit_index in reversed(led.commits):
        if commit_index <= stored_index:
            break
        since_ms = at_ms
    return now_ms - since_ms
