"""Sends the metadata leader's calls through a third node while the direct link is broken (I12 one-broken-link).

Each call is sent once, over the route that last worked. A call that gets no response changes the route for the next
one: from the direct link to a relay, and back. Every caller retries, so a working route is found after a few attempts,
and a dead node costs no more time than without relays. A relay always uses its own direct link.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Set
from typing import Any

from google.protobuf.message import Message

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId
from paramserver.server.calls.handlers import Context, parse
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.unary_client import UnaryClient, is_silence
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.methods import Method

RELAYED = {method.value: method for method in (Method.STATUS, Method.EXECUTE, Method.ORDER)}
DIRECT_AGAIN_S = 30.0
"""How long calls avoid the direct link to a node whose consensus messages still arrive."""


@dataclass(frozen=True, slots=True, eq=False)
class _Detour:
    relay: NodeId
    until_s: float
    """From this time on, the detour ends as soon as the node is connected."""


class Relay:
    """Makes calls to other nodes, and relays theirs.

    `connected` returns the peers from which consensus messages arrive.
    """

    def __init__(
        self,
        groups: Groups,
        unary: UnaryClient,
        cluster: bytes,
        connected: Callable[[], Set[NodeId]],
    ) -> None:
        self._groups = groups
        self._unary = unary
        self._cluster = cluster
        self._connected = connected
        self._detours: dict[NodeId, _Detour] = {}
        self._tried = Counter[NodeId]()
        """How many detours to each node were begun, so that the relays take turns."""

    @property
    def patience(self) -> float:
        return self._unary.patience

    async def call(self, node: NodeId, address: str, method: Method, request: Message, timeout_s: float) -> Any:
        """Call the node, and return its response. Raises `Refusal`."""
        detour = self._detour(node)
        try:
            if detour is None:
                return await self._unary.call(address, method.path, request, method.response, timeout_s)
            wrapped = pb.RelayRequest(
                cluster=self._cluster,
                node=node,
                method=method.value,
                request=request.SerializeToString(),
                timeout_ms=round(timeout_s * 1000),
            )
            relay_address = self._groups.addresses[detour.relay]
            found = await self._unary.call(relay_address, Method.RELAY.path, wrapped, pb.RelayResponse, timeout_s)
            return method.response.FromString(found.response)
        except Refusal as refusal:
            # Another server at the relay's address rejects the call as meant for another cluster.
            is_dead_end = refusal.condition == Condition.NODE_SILENT or not refusal.has_detail
            is_dead_end |= refusal.reason is Reason.WRONG_CLUSTER
            has_failed = is_silence(refusal) if detour is None else is_dead_end
            if has_failed and self._detours.get(node) is detour:
                self._change_route(node)
            raise

    async def serve(self, request: pb.RelayRequest, _context: Context = None) -> pb.RelayResponse:
        """Serve `Relay`. The target is a node's number, so a caller cannot make this server call any other address."""
        if request.cluster != self._cluster:
            raise Refusal(Reason.WRONG_CLUSTER, "the request is for another cluster", field="cluster")
        if (method := RELAYED.get(request.method)) is None:
            raise invalid("method", f"one of {', '.join(RELAYED)}", request.method)
        inner, silent = parse(method.request, request.request), Condition.NODE_SILENT
        if (address := self._groups.addresses.get(request.node)) is None:
            raise Refusal(Reason.NOT_READY, f"the address of node {request.node} is unknown", condition=silent)
        try:
            response = await self._unary.call(address, method.path, inner, method.response, request.timeout_ms / 1000)
        except Refusal as refusal:
            if not is_silence(refusal):
                raise
            message = f"node {request.node} does not respond to node {self._groups.node} either: {refusal.message}"
            raise Refusal(Reason.NOT_READY, message, condition=silent) from None
        return pb.RelayResponse(response=response.SerializeToString())

    def _detour(self, node: NodeId) -> _Detour | None:
        if (detour := self._detours.get(node)) is not None:
            is_over = asyncio.get_running_loop().time() >= detour.until_s and node in self._connected()
            if is_over or detour.relay not in self._groups.addresses:
                del self._detours[node]
        return self._detours.get(node)

    def _change_route(self, node: NodeId) -> None:
        if self._detours.pop(node, None) is not None:
            return
        connected = self._connected()
        if relays := sorted((self._groups.addresses.keys() & connected) - {node}):
            until_s = asyncio.get_running_loop().time() + DIRECT_AGAIN_S * (node in connected)
            self._detours[node] = _Detour(relays[self._tried[node] % len(relays)], until_s)
            self._tried[node] += 1
