"""Chooses the replica that serves a read: this node's own if it has one, and otherwise another node's."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

from google.protobuf.message import Message

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.reads.by_name.attempts import FOR_THE_CALLER
from paramserver.wire.methods import Method

AVOID_OWN_S = 2.0
"""After this node's replica has failed to serve a read, the other replicas come first for this long."""
AVOID_SILENT_S = 5.0
"""How long reads that accept old data skip a node that has not responded. Each of them would otherwise wait for it."""
FINAL = FOR_THE_CALLER | {Reason.NOT_FOUND, Reason.GONE}
"""The errors after which no other replica is asked."""

Result = TypeVar("Result")


class Router:
    """Remembers which replicas have failed, so that only the first read waits for a silent one."""

    def __init__(self, groups: Groups, unary: UnaryClient) -> None:
        self.node = groups.node
        self._groups = groups
        self._unary = unary
        self._failed_s: dict[tuple[GroupId, NodeId], float] = {}
        self._silent_s: dict[NodeId, float] = {}

    async def ask(self, group: GroupId, attempt: Callable[[NodeId], Awaitable[Result]]) -> Result:
        """Call `attempt` with the node of each replica until it succeeds. Raises the last `Refusal` otherwise."""
        waiting, asked = self._order(group), set()
        failure = Refusal(Reason.NOT_READY, f"node {self.node} knows no replica of group {group}", group=group)
        while waiting:
            node = waiting.pop(0)
            if node in asked:
                continue
            asked.add(node)
            try:
                return await attempt(node)
            except asyncio.CancelledError:
                if node != self.node:  # The caller's deadline may be shorter than every attempt.
                    self.note_failure(group, node)
                raise
            except Refusal as refusal:
                if refusal.reason in FINAL:
                    raise
                self.note_failure(group, node)
                # An error from a server explains more than a failed connection.
                failure = refusal if refusal.has_detail or len(asked) == 1 else failure
                if leader := self._groups.node_at(refusal.leader_address):
                    waiting.append(leader)
        raise failure

    async def ask_or_fall_back(
        self,
        group: GroupId,
        attempt: Callable[[NodeId], Awaitable[Result]],
        fall_back: Callable[[Mapping[NodeId, int]], Awaitable[Result]],
    ) -> Result:
        """Like `ask`, but call `fall_back` if replicas respond that they cannot confirm their state (R7 newest-reads).

        `fall_back` gets the nodes of those replicas, each with the log index that it is known to have applied.
        """
        applied: dict[NodeId, int] = {}
        clock = asyncio.get_running_loop().time

        async def recorded(node: NodeId) -> Result:
            if clock() < self._silent_s.get(node, -math.inf) + AVOID_SILENT_S:
                raise Refusal(Reason.NOT_READY, f"node {node} has not responded recently", group=group)
            try:
                return await attempt(node)
            except Refusal as refusal:
                if refusal.reason in (Reason.UNCONFIRMED, Reason.NOT_LEADER):
                    applied[node] = refusal.applied
                elif node != self.node and not refusal.has_detail:
                    self._silent_s[node] = clock()
                raise

        try:
            return await self.ask(group, recorded)
        except Refusal as refusal:
            if refusal.reason in FINAL:
                raise
            if not applied:
                self._silent_s.clear()  # No other replica can serve the read, so the next attempt asks all again.
                raise
        return await fall_back(applied)

    async def call(self, node: NodeId, method: Method, request: Message, timeout_s: float) -> Any:
        """Make a call that has exactly one response at another node. Raises `Refusal`."""
        address = self._groups.addresses.get(node)
        if address is None:
            raise Refusal(Reason.NOT_READY, f"the address of node {node} is unknown")
        timeout_s /= self._unary.patience  # The caller has already applied this factor.
        return await self._unary.call(address, method.path, request, method.response, timeout_s)

    def note_failure(self, group: GroupId, node: NodeId) -> None:
        self._failed_s[group, node] = asyncio.get_running_loop().time()

    def prefers_own(self, group: GroupId, now_s: float) -> bool:
        """Return whether this node has a replica of the group that has not failed recently."""
        return group in self._groups.hosted and self._failed_s.get((group, self.node), -math.inf) + AVOID_OWN_S < now_s

    def _order(self, group: GroupId) -> list[NodeId]:
        others = [node for node in self._groups.candidates(group) if node != self.node]
        others.sort(key=lambda node: self._failed_s.get((group, node), -math.inf))
        if self.prefers_own(group, asyncio.get_running_loop().time()):
            return [self.node, *others]
        return [*others, self.node] if group in self._groups.hosted else others
