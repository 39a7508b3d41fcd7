"""Whether this node is ready: it takes part, sees a leader that a majority follows, and has caught up.

Caught up means: what the leaders had committed when they were asked is applied here. Invariants: the answer comes
within about two seconds, whatever the others do; asking changes nothing. Must not know: who asks.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import GroupId
from paramserver.server.rpc.groups import Groups
from paramserver.server.rpc.node_client import STATUS
from paramserver.server.rpc.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb

ASK_TIMEOUT_S = 1.0
CATCH_UP_S = 1.0
"""How long a question waits for what was committed to be applied here."""
POLL_S = 0.01


class Readiness:
    """`status`: this node's own. `unready`: why it does not serve yet, or no more; empty while it does."""

    def __init__(
        self,
        groups: Groups,
        unary: UnaryClient,
        status: Callable[[pb.StatusRequest], Awaitable[pb.NodeStatus]],
        unready: Callable[[], str],
    ) -> None:
        self._groups = groups
        self._unary = unary
        self._status = status
        self._unready = unready

    async def problems(self) -> list[str]:
        """A line each; none: it is ready."""
        me = await self._status(pb.StatusRequest(brief=True))
        if me.state != "serving":
            return [f"node {me.node} {'waits to be admitted' if me.state == 'waiting' else 'was removed'}"]
        if unready := self._unready():
            return [f"node {me.node} {unready}"]
        problems = [f"group {one.group} does not run here: {one.problem}" for one in me.groups if one.problem]
        problems += [f"group {one.group} is filled anew" for one in me.groups if one.forgetful or one.distrusted]
        if problems:
            return problems
        committed = await self._committed(me)
        problems = [f"group {one.group} has no leader that serves" for one in me.groups if one.group not in committed]
        return problems or await self._behind(committed)

    async def _committed(self, me: pb.NodeStatus) -> dict[GroupId, int]:
        """By group, as its leader says."""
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
            return await self._unary.call(address, STATUS, pb.StatusRequest(brief=True), pb.NodeStatus, ASK_TIMEOUT_S)
        except Refusal:
            return None

    async def _behind(self, committed: dict[GroupId, int]) -> list[str]:
        behind = self._lacking(committed)
        for _ in range(round(CATCH_UP_S / POLL_S)):
            if not behind:
                return []
            await asyncio.sleep(POLL_S)
            behind = self._lacking(committed)
        return [f"group {group} has {count} entries to catch up" for group, count in behind]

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
