"""Decides whether this node is ready, for the `/readyz` probe.

A node is ready if it is a member of the cluster, each of its groups has an active leader, and it has caught up. It has
caught up once it has applied everything that the leaders had committed when the check queried them.

A node that is being rebuilt is not ready until it votes in all of its groups. Otherwise, replacing machines one after
another could wipe a majority.

Before a node is ready for the first time, every running peer must be connected to it (C8 ready-when-reachable). A peer
may still have the node's old address in a DNS cache.

A check finishes within about two seconds, even if other nodes do not respond.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method

ASK_TIMEOUT_S = 1.0
CATCH_UP_S = 1.0
"""How long a check waits for this node to apply the committed entries."""
POLL_S = 0.01


class Readiness:
    """The readiness check.

    `status` returns this node's own status. `unready` returns why the node is not serving, or an empty string if it is.
    `connected` returns the peers that have connections to and from this node.
    """

    def __init__(
        self,
        groups: Groups,
        unary: UnaryClient,
        status: Callable[[pb.StatusRequest], Awaitable[pb.NodeStatus]],
        unready: Callable[[], str],
        connected: Callable[[], frozenset[int]],
    ) -> None:
        self._groups = groups
        self._unary = unary
        self._status = status
        self._unready = unready
        self._connected = connected
        self._was_ready = False

    async def problems(self) -> list[str]:
        """Return the reasons why this node is not ready, or an empty list if it is ready."""
        me = await self._status(pb.StatusRequest(brief=True))
        if me.state != "serving":
            return [f"node {me.node} {'is waiting to be admitted' if me.state == 'waiting' else 'was removed'}"]
        if unready := self._unready():
            return [f"node {me.node} {unready}"]
        problems = [f"group {one.group} is not running on this node: {one.problem}" for one in me.groups if one.problem]
        problems += [
            f"group {one.group} is being resynchronized" for one in me.groups if one.forgetful or one.distrusted
        ]
        if problems:
            return problems
        committed, cut_off, missing = await asyncio.gather(self._committed(me), self._cut_off(me), self._missing(me))
        problems = [f"group {one.group} has no active leader" for one in me.groups if one.group not in committed]
        problems = missing or problems or cut_off or await self._behind(committed)
        self._was_ready |= not problems
        return problems

    async def _missing(self, me: pb.NodeStatus) -> list[str]:
        """Name the groups that have a member on this node which the node does not hold."""
        held = {one.group: one.replica for one in me.groups}

        def lacks(group: GroupId, places: Iterable[tuple[ReplicaId, NodeId]]) -> bool:
            return any(node == me.node and replica != held.get(group) for replica, node in places)

        suspects = [group for group in self._groups.layout if lacks(group, self._groups.places(group))]
        # This node is not told of every change in a group that it has left, so the group's leader has the last word.
        answers = await asyncio.gather(*map(self._ask, self._groups.addresses.keys() - {me.node} if suspects else ()))
        led = [state for one in (me, *answers) if one is not None for state in one.groups if state.serving]
        complete = {one.group for one in led if not lacks(one.group, ((m.replica, m.node) for m in one.members))}
        return [f"group {group} is being rebuilt on this node" for group in suspects if group not in complete]

    async def _cut_off(self, me: pb.NodeStatus) -> list[str]:
        """Name the peers that respond but are not connected. A faulty peer must not make a ready node unready."""
        missing = () if self._was_ready else self._groups.addresses.keys() - self._connected() - {me.node}
        answers = await asyncio.gather(*map(self._ask, missing))
        running = [one.node for one in answers if one is not None and one.state == "serving"]
        return [f"node {node} is running, but has not connected to this node" for node in running]

    async def _committed(self, me: pb.NodeStatus) -> dict[GroupId, int]:
        """Return the commit index of each group whose active leader responds."""
        others = {one.leader_node for one in me.groups} - {0, me.node}
        answers = [me, *await asyncio.gather(*map(self._ask, others))]
        return {
            state.group: state.commit_index
            for answer in answers
            if answer is not None
            for state in answer.groups
            if state.role == "leader" and state.serving
        }

    async def _ask(self, node: int) -> pb.NodeStatus | None:
        address = self._groups.addresses.get(node, "")
        try:
            return await self._unary.call(
                address, Method.STATUS.path, pb.StatusRequest(brief=True), pb.NodeStatus, ASK_TIMEOUT_S
            )
        except Refusal:
            return None

    async def _behind(self, committed: dict[GroupId, int]) -> list[str]:
        behind = self._lacking(committed)
        for _ in range(round(CATCH_UP_S / POLL_S)):
            if not behind:
                return []
            await asyncio.sleep(POLL_S)
            behind = self._lacking(committed)
        return [f"group {group} is {count} entries behind its leader" for group, count in behind]

    def _lacking(self, committed: dict[GroupId, int]) -> list[tuple[GroupId, int]]:
        return [
            (group, committed[group] - applied)
            for group, applied in self._applied()
            if applied < committed.get(group, 0)
        ]

    def _applied(self) -> Iterable[tuple[GroupId, int]]:
        for group, hosted in self._groups.hosted.items():
            core = hosted.handle.status().core
            if core is not None:
                yield group, core.applied_index
