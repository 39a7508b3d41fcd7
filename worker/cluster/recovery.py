"""Asks the servers whether a recovery is progressing, so that calls with a default timeout can wait for it.

Progress counts only while a group is blocked, which means that it has no serving leader, or that its leader has entries
and applies none of them. Another job's training therefore does not extend the wait for a missing rank.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping

from paramserver.common.errors import Refusal
from paramserver.common.listing import listed
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.awaited import RECOVERED_BYTES
from paramserver.worker.transport.network import Method, Network

CALL_S = 2.0
FORGET_S = 20.0
"""Responses that are older than this belong to an earlier wait, and are not compared with new ones."""
RESTARTS_MAX = 3
"""A server that starts its recovery again more often than this during one wait no longer counts as progressing."""


class RecoveryWatch:
    """Implements `retry.Recovery`. `cluster` returns the network, the servers' addresses and the group numbers."""

    def __init__(
        self,
        cluster: Callable[[], tuple[Network, Collection[str], Collection[int]]],
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._cluster, self._clock = cluster, clock
        self._task: asyncio.Task[None] | None = None
        self._before: dict[str, pb.NodeStatus] = {}
        self._restarts: Counter[str] = Counter()
        self.progress_s = self._asked_s = -math.inf
        self.text = ""

    def ask(self, interval_s: float) -> None:
        age_s = self._clock() - self._asked_s
        if age_s >= 0.9 * interval_s and (self._task is None or self._task.done()):
            if age_s > FORGET_S:
                self._before, self._restarts = {}, Counter()
            self._asked_s, self._task = self._clock(), asyncio.create_task(self._ask_all())

    async def _ask_all(self) -> None:
        network, addresses, groups = self._cluster()
        statuses = await asyncio.gather(*(_status(network, address) for address in addresses))
        self.compare({at: one for at, one in zip(addresses, statuses, strict=True) if one is not None}, groups)

    def compare(self, statuses: Mapping[str, pb.NodeStatus], groups: Collection[int]) -> None:
        """Record any progress since the previous responses."""
        pairs = {address: (self._before.get(address, now), now) for address, now in statuses.items()}
        self._before.update(statuses)
        blocked = set(groups) - {
            new.group
            for pair in pairs.values()
            for old, new in _replicas(*pair)
            if new.serving and not new.applied_index == old.applied_index < old.last_index
        }
        found = []
        for address, (before, now) in pairs.items():
            self._restarts[address] += now.recovered_bytes < before.recovered_bytes
            if not blocked or self._restarts[address] > RESTARTS_MAX:
                continue
            if now.recovered_bytes != before.recovered_bytes:
                work = "loading snapshots or replaying its log" if now.node else "reading its log"
                found.append(f"{address} is {work} ({now.recovered_bytes / 1e6:,.0f} MB so far)")
            elif moved := [one[1].group for one in _replicas(before, now) if one[1].group in blocked and _moved(*one)]:
                found.append(f"{address} is catching up in group {listed(moved, ', ')}")
        if found:
            self.progress_s, self.text = self._clock(), listed(found)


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
