"""Asks the servers whether a recovery is progressing, so that calls with a default timeout can wait for it.

Progress counts only while a group is blocked, which means that it has no serving leader, or that its leader has entries
and applies none of them. Another job's training therefore does not extend the wait for a missing rank. Progress is kept
per group, so that a call can ignore the groups that it does not need.

A group whose leader only this client cannot reach is not blocked. Its followers keep applying entries, but none of that
brings this client's calls nearer to their end. Neither does another group's progress, for a call that needs both.

A longer default timeout would not do, because no value fits every model, and a wrong address would be reported late.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping

from paramserver.common.errors import CLOSED_CAUSE, Refusal
from paramserver.common.listing import listed
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.awaited import RECOVERED_BYTES
from paramserver.worker.cluster.closed import ClosedReports
from paramserver.worker.transport.network import Method, Network
from paramserver.worker.transport.retry import CANNOT_REACH

CALL_S = 2.0
FORGET_S = 20.0
"""Responses that are older than this belong to an earlier wait, and are not compared with new ones."""
CURRENT_S = 6.0
"""How long a diagnosis describes the cluster."""
RESTARTS_MAX = 3
"""A server that starts its recovery again more often than this during one wait no longer counts as progressing."""


class RecoveryWatch:
    """Implements `retry.Recovery`. `cluster` returns the network, the servers' addresses and the group numbers."""

    def __init__(
        self,
        cluster: Callable[[], tuple[Network, Collection[str], Collection[int]]],
        clock: Callable[[], float] = time.monotonic,
        closed: ClosedReports | None = None,
    ) -> None:
        self._closed = closed or ClosedReports(clock)
        self._cluster, self._clock = cluster, clock
        self._task: asyncio.Task[None] | None = None
        self._before: dict[str, pb.NodeStatus] = {}
        self._restarts: Counter[str] = Counter()
        self._asked_s = self._compared_s = -math.inf
        self._diagnosis = ""
        self._progress: dict[int, tuple[float, str]] = {}
        """For each group, when its recovery last progressed, and how."""
        self._out_of_reach_s: dict[int, float] = {}
        """For each group whose leader this client cannot reach, since when that is so."""

    def progress(self, groups: Collection[int] | None) -> tuple[float, str]:
        # This works on a copy, because other threads read a call's deadline too.
        relevant = [one for group, one in self._progress.copy().items() if groups is None or group in groups]
        progress_s, how = max(relevant, default=(-math.inf, ""))
        cut_off_s = [since_s for group, since_s in self._out_of_reach_s.items() if group in (groups or ())]
        return min([progress_s, *cut_off_s]), how

    def closed_s(self) -> float:
        return self._closed.latest_s

    def diagnosis(self) -> str:
        if self._closed.is_current:
            return CLOSED_CAUSE
        return self._diagnosis if self._clock() - self._compared_s < CURRENT_S else ""

    def ask(self, interval_s: float) -> None:
        age_s = self._clock() - self._asked_s
        if age_s >= 0.9 * interval_s and (self._task is None or self._task.done()):
            if age_s > FORGET_S:
                self._before, self._restarts, self._out_of_reach_s = {}, Counter(), {}
            self._asked_s, self._task = self._clock(), asyncio.create_task(self._ask_all())

    async def _ask_all(self) -> None:
        network, addresses, groups = self._cluster()
        statuses = await asyncio.gather(*(_status(network, address) for address in addresses))
        self.compare({at: one for at, one in zip(addresses, statuses, strict=True) if one is not None}, groups)

    def compare(self, statuses: Mapping[str, pb.NodeStatus], groups: Collection[int]) -> None:
        """Record any progress since the previous responses."""
        pairs = {address: (self._before.get(address, now), now) for address, now in statuses.items()}
        self._before.update(statuses)
        out_of_reach = _leaders_out_of_reach(statuses.values())
        self._compared_s, self._diagnosis = self._clock(), _diagnosis(statuses.values(), groups, out_of_reach)
        self._out_of_reach_s = {group: self._out_of_reach_s.get(group, self._clock()) for group in out_of_reach}
        blocked = (
            set(groups)
            - out_of_reach.keys()
            - {
                new.group
                for pair in pairs.values()
                for old, new in _replicas(*pair)
                if new.serving and not new.applied_index == old.applied_index < old.last_index
            }
        )
        found, advanced = [], set[int]()
        for address, (before, now) in pairs.items():
            self._restarts[address] += now.recovered_bytes < before.recovered_bytes
            if not blocked or self._restarts[address] > RESTARTS_MAX:
                continue
            recovering = _recovering(now, blocked, statuses.values())
            if now.recovered_bytes != before.recovered_bytes and recovering:
                advanced.update(recovering)
                work = "loading snapshots or replaying its log" if now.node else "reading its log"
                found.append(f"{address} is {work} ({now.recovered_bytes / 1e6:,.0f} MB so far)")
            elif moved := [one[1].group for one in _replicas(before, now) if one[1].group in blocked and _moved(*one)]:
                advanced.update(moved)
                found.append(f"{address} is catching up in group {listed(moved, ', ')}")
        for group in advanced:
            self._progress[group] = self._clock(), listed(found)


def _leaders_out_of_reach(statuses: Collection[pb.NodeStatus]) -> dict[int, int]:
    """Map each group to its leader's node, if the responding replicas follow a node that did not respond."""
    responding = {status.node for status in statuses}
    replicas = sorted(
        (one for status in statuses for one in status.groups), key=lambda one: (one.term, one.leader_node)
    )
    leaders = {one.group: one.leader_node for one in replicas}
    return {group: node for group, node in leaders.items() if node and node not in responding}


def _diagnosis(statuses: Collection[pb.NodeStatus], groups: Collection[int], out_of_reach: Mapping[int, int]) -> str:
    parts = []
    for node in sorted(set(out_of_reach.values())):
        led = sorted(group for group, leader in out_of_reach.items() if leader == node)
        parts.append(f"node {node} leads {_named(led)}, {CANNOT_REACH}")
    replicas = [one for status in statuses for one in status.groups if one.group in groups]
    if leaderless := sorted({one.group for one in replicas} - {one.group for one in replicas if one.leader_node}):
        parts.append(f"the servers report no leader in {_named(leaderless)}")
    return "; ".join(parts)


def _named(groups: Collection[int]) -> str:
    return f"group{'s' if len(groups) > 1 else ''} {listed(groups, ', ')}"


def _recovering(status: pb.NodeStatus, blocked: Collection[int], statuses: Collection[pb.NodeStatus]) -> list[int]:
    """Return the blocked groups whose replicas on the server are not up to date. A starting server may have any."""
    if not status.groups:
        return list(blocked)
    groups = []
    for own in (one for one in status.groups if one.group in blocked):
        others = [one for other in statuses for one in other.groups if one.group == own.group]
        lacks = any(own.applied_index < one.commit_index or own.last_index < one.last_index for one in others)
        if lacks or own.role == "stopped" or own.distrusted:
            groups.append(own.group)
    return groups


def _replicas(before: pb.NodeStatus, now: pb.NodeStatus) -> Iterator[tuple[pb.GroupState, pb.GroupState]]:
    earlier = {one.group: one for one in before.groups}
    return ((earlier.get(one.group, one), one) for one in now.groups)


def _moved(old: pb.GroupState, new: pb.GroupState) -> bool:
    """Return whether a replica has advanced by more than the one entry that each election adds."""
    stored = 0 if new.role == "leader" else new.flushed_index - old.flushed_index
    return max(stored, new.applied_index - old.applied_index) > 1 + abs(new.term - old.term)


async def _status(network: Network, address: str) -> pb.NodeStatus | None:
    try:
        status: pb.NodeStatus = await network.call(address, Method.STATUS, pb.StatusRequest(brief=True), CALL_S)
    except Refusal as refusal:
        return pb.NodeStatus(recovered_bytes=refusal.version) if refusal.field == RECOVERED_BYTES else None
    return status
