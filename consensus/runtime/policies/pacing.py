"""Slow a node's leaders down to the pace of their followers, so that any node can fail at any time (C9 bounded-lag).

A peer's *lag* is the committed data that it lacks in the groups that this node leads. While the lag exceeds
`burst_bytes`, those groups admit one byte for every two bytes that the peer stores. The lag therefore shrinks, whether
the peer has a slower disk, has restarted or is new, and training continues meanwhile. On a small volume, the groups
admit less. Otherwise, the log after a snapshot would be released before the peer had received that snapshot.

A peer is *left behind*, which means that the leaders stop waiting for it, in two cases:

* It stores nothing for `STUCK_MS`. This ends with its next progress.
* It is more than `slowdown_max` times slower than the leaders would be without it. This is judged once per `JUDGE_MS`.
  The leaders' own pace excludes the time in which they did nothing but wait.

A leader applies only what its own disk has stored. If that disk is the one that is far slower, the node therefore
transfers its leadership, and the new leaders leave it behind.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Mapping
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Core, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.group.handle import GroupHandle
from paramserver.consensus.runtime.services import Services
from paramserver.consensus.runtime.snapshots.manager import SnapshotManager

SAMPLE_MS = 100
"""The interval between samples while no group is paced. Otherwise, every tick takes one."""
IDLE_SAMPLE_MS = 500
"""A sample without any lag stays valid for this long, unless a command arrives."""
STUCK_MS = 3000
JUDGE_MS = 10_000
STRIKES = 6
"""A node is far slower after this many slow periods in a row, or after one period at twice `slowdown_max`.

A single slow period proves little, because a node writes its log more slowly while it writes snapshots.
"""
TRIAL_EVERY = 12
"""A slow peer is waited for again in every twelfth period, because it appears slower while it is left behind."""
HISTORY_MS, HISTORY_MAX = 500, 1024


@dataclass(slots=True)
class PeerPace:
    """How well one responsive peer keeps up with the groups that this node leads."""

    lag_bytes: int = 0
    lag_ms: int = 0
    """The age of the oldest committed entry that the peer lacks."""
    left_behind: bool = False
    limiting: bool = False
    """Whether commands waited for this peer within the last `JUDGE_MS`."""


@dataclass(slots=True)
class _Peer:
    credit_bytes: int
    pace: PeerPace = field(default_factory=PeerPace)
    awaited: bool = False
    quiet_ms: int = 0
    limiting_until_ms: int = 0
    strikes: int = 0
    slow_periods: int = 0
    # These totals cover the current period.
    period_ms: int = 0
    wasted_ms: int = 0
    admitted_bytes: int = 0
    stored_bytes: int = 0


@dataclass(slots=True)
class _Led:
    """A group that this node leads, as of the previous sample."""

    handle: GroupHandle
    core: Core
    snapshots: SnapshotManager
    admitted_bytes: int
    positions: Mapping[ReplicaId, tuple[int, int]] = field(default_factory=dict)
    """The last index that each responsive peer has stored, and the last that it has applied."""
    commits: deque[tuple[int, int]] = field(default_factory=lambda: deque(maxlen=HISTORY_MAX))
    """Recent (time, commit index) pairs."""


@dataclass(slots=True)
class _Sample:
    lag_bytes: Counter[NodeId] = field(default_factory=Counter)
    lag_ms: Counter[NodeId] = field(default_factory=Counter)
    stored_bytes: Counter[NodeId] = field(default_factory=Counter)
    own_lag_bytes: int = 0
    committing: bool = False


def _has_admitted(led: _Led) -> bool:
    return led.handle.admission.admitted_bytes != led.admitted_bytes


def _strikes(before: int, excess: float) -> int:
    """Return a node's strikes after a period in which its slowdown was `excess` times the limit."""
    if excess <= 1:
        return 0
    return before + (STRIKES if excess > 2 else 1)


class Pacing:
    """The pacing of one node. `groups` is the node's own mapping of the groups that are not quiescent."""

    def __init__(self, services: Services, groups: Mapping[GroupId, GroupHandle]) -> None:
        self._services = services
        self._options = services.options
        self._groups = groups
        self._led: dict[GroupId, _Led] = {}
        self._peers: dict[NodeId, _Peer] = {}
        self._active = False
        self._idle_until_ms = 0
        self._elapsed_ms = self._own_strikes = self._own_period_ms = self._own_wasted_ms = 0

    def peers(self) -> Mapping[NodeId, PeerPace]:
        return {node: peer.pace for node, peer in self._peers.items()}

    def is_slower(self, node: NodeId) -> bool:
        """Return whether that node has recently failed to keep up, so that leadership should not move to it."""
        peer = self._peers.get(node)
        return peer is not None and (peer.pace.left_behind or peer.pace.limiting)

    def tick(self, elapsed_ms: int, now_ms: int) -> None:
        self._elapsed_ms += elapsed_ms
        if self._elapsed_ms < SAMPLE_MS and not self._active:
            return
        elapsed_ms, self._elapsed_ms = self._elapsed_ms, 0
        self._follow_leadership()
        if now_ms < self._idle_until_ms and not any(map(_has_admitted, self._led.values())):
            self._own_period_ms += elapsed_ms
            for peer in self._peers.values():
                peer.period_ms += elapsed_ms
            return
        sample = _Sample()
        for led in self._led.values():
            self._charge(led)
            self._sample(led, sample, now_ms)
        self._peers = {node: self._peers.get(node) or _Peer(self._options.burst_bytes) for node in sample.lag_bytes}
        delaying = any(led.handle.admission.delayed for led in self._led.values())
        working = sample.committing or self._services.log_busy() or bool(self._services.share.waiting)
        for node, peer in self._peers.items():
            peer.pace.lag_bytes, peer.pace.lag_ms = sample.lag_bytes[node], sample.lag_ms[node]
            if delaying and peer.awaited and peer.credit_bytes <= 0:
                peer.limiting_until_ms = now_ms + JUDGE_MS
                peer.wasted_ms += 0 if working else elapsed_ms
            peer.pace.limiting = now_ms < peer.limiting_until_ms
            self._judge(peer, sample.stored_bytes[node], elapsed_ms)
        self._admit()
        self._judge_own_disk(sample, elapsed_ms)
        idle = not (working or delaying or sample.lag_bytes.total())
        self._idle_until_ms = now_ms + IDLE_SAMPLE_MS * idle

    def _follow_leadership(self) -> None:
        for group, led in list(self._led.items()):
            if self._groups.get(group) is not led.handle or not led.handle.leads:
                led.handle.admission.paced = False
                del self._led[group]
        for group, handle in self._groups.items():
            if handle.leads and group not in self._led and handle.core and handle.snapshots:
                self._led[group] = _Led(handle, handle.core, handle.snapshots, handle.admission.admitted_bytes)

    def _sample(self, led: _Led, sample: _Sample, now_ms: int) -> None:
        status, above = led.core.status(), led.core.bytes_above
        commit, before = status.commit_index, led.positions
        led.positions = {one: (at, at - status.unapplied[one]) for one, at in led.core.positions().items()}

        def lacking_bytes(stored: int, applied: int) -> int:
            # A peer cannot lead before it has applied its log, so the excess of a long backlog counts as lacking.
            return max(above(stored), above(applied) - self._options.applying_bytes_max // 2 // len(self._led))

        if not led.commits or (commit > led.commits[-1][1] and now_ms - led.commits[-1][0] >= HISTORY_MS):
            led.commits.append((now_ms, commit))
        sample.committing |= commit < status.last_index
        sample.own_lag_bytes += max(0, above(status.flushed_index) - above(commit))
        for replica, (index, applied) in led.positions.items():
            node, previous = led.handle.node_of(replica), before.get(replica, (index, applied))
            sample.stored_bytes[node] += led.snapshots.sender.acknowledged_bytes.pop(replica, 0)
            if index < status.first_index - 1:
                lag_bytes = led.snapshots.writer.state_bytes + above(status.snapshot_index) - above(commit)
            else:
                lag_bytes = max(0, lacking_bytes(index, applied) - above(commit))
                if previous[0] >= status.first_index - 1:
                    sample.stored_bytes[node] += max(0, lacking_bytes(*previous) - lacking_bytes(index, applied))
                if node in self._peers and self._peers[node].awaited:
                    led.snapshots.shorten_catch_up(above(index) - above(commit))
            sample.lag_bytes[node] += lag_bytes
            for at_ms, committed in reversed(led.commits):
                if committed <= index:
                    break
                sample.lag_ms[node] = max(sample.lag_ms[node], now_ms - at_ms)

    def _judge(self, peer: _Peer, stored_bytes: int, elapsed_ms: int) -> None:
        """Decide whether to wait for the peer, and credit its progress."""
        burst_bytes, slowdown_max = self._options.burst_bytes, self._options.slowdown_max
        lagging = peer.pace.lag_bytes > burst_bytes
        peer.quiet_ms = peer.quiet_ms + elapsed_ms if peer.pace.lag_bytes and not stored_bytes else 0
        stuck = lagging and peer.quiet_ms >= STUCK_MS
        peer.stored_bytes += stored_bytes
        if not stuck:
            peer.period_ms += elapsed_ms
        if peer.period_ms >= JUDGE_MS:
            own_rate = peer.admitted_bytes / max(1, peer.period_ms - peer.wasted_ms)
            slowdown = own_rate * peer.period_ms / max(1, peer.stored_bytes)
            peer.strikes = _strikes(peer.strikes, slowdown / slowdown_max) if lagging or peer.pace.limiting else 0
            peer.slow_periods = peer.slow_periods + 1 if peer.strikes >= STRIKES else 0
            peer.period_ms = peer.wasted_ms = peer.admitted_bytes = peer.stored_bytes = 0
        peer.pace.left_behind = stuck or (lagging and peer.slow_periods > 0)
        peer.awaited = lagging and not stuck and peer.slow_periods % TRIAL_EVERY == 0 and slowdown_max > 1
        earned_bytes = int(stored_bytes * min(1 / 2, max(1 / 16, self._services.share.log_per_snapshot_byte / 2)))
        peer.credit_bytes = min(peer.credit_bytes + earned_bytes, burst_bytes) if peer.awaited else burst_bytes

    def _judge_own_disk(self, sample: _Sample, elapsed_ms: int) -> None:
        self._own_period_ms += elapsed_ms
        # Snapshots slow every node's log at some time, so the wait for them says nothing about this disk.
        behind = sample.own_lag_bytes > self._options.burst_bytes // 4 and not self._services.share.waiting
        if behind and not sample.committing:
            self._own_wasted_ms += elapsed_ms
        if self._own_period_ms < JUDGE_MS:
            return
        slowdown = self._own_period_ms / max(1, self._own_period_ms - self._own_wasted_ms)
        self._own_period_ms = self._own_wasted_ms = 0
        self._own_strikes = _strikes(self._own_strikes, slowdown / max(2, self._options.slowdown_max))
        if self._own_strikes < STRIKES:
            return
        for led in self._led.values():
            fit = [one for one in led.positions if not led.core.transfer_problem(one)]
            fit = [one for one in fit if led.handle.node_of(one) not in self._services.avoided]
            if fit:
                successor = max(fit, key=led.positions.__getitem__)
                led.handle.transfer(successor, lambda _: None, cause="its disk is far slower than the other disks")

    def _followers(self, led: _Led) -> list[_Peer]:
        return [self._peers[node] for node in map(led.handle.node_of, led.positions) if node in self._peers]

    def _charge(self, led: _Led) -> None:
        """Charge the group's followers for the commands that it has admitted since the last call."""
        size = led.handle.admission.admitted_bytes - led.admitted_bytes
        led.admitted_bytes += size
        for peer in self._followers(led) if size else ():
            peer.credit_bytes = max(peer.credit_bytes - size, -self._options.burst_bytes)
            if peer.quiet_ms < STUCK_MS:
                peer.admitted_bytes += size

    def _admit(self) -> None:
        """Admit delayed commands while the followers have credit. The groups take turns."""
        turns = deque(self._led.values())
        self._active = False
        while turns:
            led = turns.popleft()
            admission = led.handle.admission
            awaited = [] if led.handle.transferring else [peer for peer in self._followers(led) if peer.awaited]
            admission.paced = bool(awaited)
            self._active |= admission.paced
            if all(peer.credit_bytes > 0 for peer in awaited) and admission.admit_next(led.core):
                self._charge(led)
                turns.append(led)
                self._led[led.handle.group] = self._led.pop(led.handle.group)
