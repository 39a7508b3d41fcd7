"""Confirms this node's replicas with one message to one peer, which costs a fraction of a read index per group.

This is a quorum read (`wire/quorum_read.py`) in which the server sends the probe. The reads that are waiting share the
next probe, which begins after all of them have arrived (R9 shared-confirmations). A follower of a group that is being
written to usually lacks the newest commit, so such a group uses the read index for a while.

A probe lists u64 group numbers, and its response has the u64 fields of each group's `ReplicaReport`.
"""

from __future__ import annotations

import asyncio
import math
import struct
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import field

import grpc
import grpc.aio

from paramserver.common.errors import Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.server.calls.handlers import Context, MethodHandlers, parse
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.server.reads.freshness import Confirmation, Freshness
from paramserver.v1.paramserver_pb2 import PreparedFrame
from paramserver.wire.methods import PROBE
from paramserver.wire.quorum_read import NO_REPORT, ReplicaReport, required_index

TIMEOUT_S = 0.1
"""How long a probe may take before its reads use the read index."""
SILENT_S = 5.0
"""How long a peer gets no probe after it has failed to respond."""
PAUSE_S = 0.5
"""How long a group uses the read index after a probe has not confirmed it."""
_GROUP = struct.Struct("<Q")
_REPORT = struct.Struct(f"<{len(ReplicaReport._fields)}Q")


@dataclass(slots=True)
class _Round:
    groups: set[GroupId] = field(default_factory=set)
    reads: list[asyncio.Future[Mapping[GroupId, Confirmation]]] = field(default_factory=list)

    def settle(self, confirmed: Mapping[GroupId, Confirmation]) -> None:
        for read in self.reads:
            if not read.done():
                read.set_result(confirmed)


class Probes:
    """Sends this node's probes, and responds to those of its peers. Use it only on the event loop."""

    def __init__(self, groups: Groups, freshness: Freshness, unary: UnaryClient) -> None:
        self._groups = groups
        self._freshness = freshness
        self._unary = unary
        self._next = _Round()
        self._sender: asyncio.Task[None] | None = None
        self._paused_until_s: dict[GroupId, float] = {}
        self._silent_until_s: dict[NodeId, float] = {}

    async def confirm_all(self, groups: Collection[GroupId], timeout_s: float) -> Mapping[GroupId, Confirmation]:
        """Like `Freshness.confirm_all`. Raises `TimeoutError` if the read index takes longer than `timeout_s`."""
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        if all(self._paused_until_s.get(group, -math.inf) <= now_s for group in groups):
            self._next.groups.update(groups)
            self._next.reads.append(read := loop.create_future())
            if self._sender is None or self._sender.done():
                self._sender = loop.create_task(self._send_rounds(), name="probes")
            confirmed = await read
            if all(group in confirmed for group in groups):
                return confirmed
        async with asyncio.timeout(timeout_s):
            return await self._freshness.confirm_all(groups)

    async def _send_rounds(self) -> None:
        begun = _Round()
        try:
            while self._next.reads:
                begun, self._next = self._next, _Round()
                begun.settle(await self._confirm(sorted(begun.groups)))
        finally:
            # If this task has failed, the waiting reads use the read index.
            begun.settle({})
            self._next.settle({})

    async def _confirm(self, groups: list[GroupId]) -> dict[GroupId, Confirmation]:
        began_s = asyncio.get_running_loop().time()
        own = [self._report(group) for group in groups]
        witnessed = await self._ask(self._witness(own, began_s), groups)
        confirmed = {}
        for group, reader in zip(groups, own, strict=True):
            index = required_index(reader, witnessed.get(group, NO_REPORT))
            found = None if index is None else Confirmation(reader.replica, index, began_s)
            if found is not None and self._freshness.holds(group, found):
                confirmed[group] = found
            else:
                self._paused_until_s[group] = began_s + PAUSE_S
        return confirmed

    def _witness(self, reports: list[ReplicaReport], now_s: float) -> NodeId:
        """Return the responsive peer that forms a quorum with this node in most of the groups, or 0."""
        quorums = Counter[NodeId]()
        for report in reports:
            for partner in (report.partner, report.second_partner):
                if partner not in (0, report.replica):
                    quorums[self._groups.hosted[report.group].handle.nodes.get(partner, 0)] += 1
        usable = [node for node in quorums if self._silent_until_s.get(node, -math.inf) <= now_s]
        return max(usable, key=quorums.__getitem__, default=0)

    async def _ask(self, node: NodeId, groups: list[GroupId]) -> dict[GroupId, ReplicaReport]:
        """Return the node's reports, or none if it does not respond."""
        address = self._groups.addresses.get(node)
        if address is None:
            return {}
        probe = PreparedFrame(message=b"".join(map(_GROUP.pack, groups)))
        try:
            response = await self._unary.exchange(address, PROBE, probe, PreparedFrame, TIMEOUT_S)
        except Refusal:
            self._silent_until_s[node] = asyncio.get_running_loop().time() + SILENT_S
            return {}
        return dict(zip(groups, map(ReplicaReport._make, _REPORT.iter_unpack(response.message)), strict=True))

    def _report(self, group: GroupId) -> ReplicaReport:
        hosted = self._groups.hosted.get(group)
        return NO_REPORT if hosted is None else ReplicaReport(*hosted.handle.read_report())

    # --- The witness

    def handlers(self, calls: MethodHandlers) -> grpc.GenericRpcHandler:
        _, service, method = PROBE.split("/")
        return grpc.method_handlers_generic_handler(service, {method: calls.stream(self._serve)})

    async def _serve(self, context: Context) -> None:
        while (data := await context.read()) is not grpc.aio.EOF:
            probe = parse(PreparedFrame, data).message
            if len(probe) % _GROUP.size or len(probe) > _GROUP.size * len(self._groups.layout):
                raise invalid("message", "the numbers of distinct groups", f"{len(probe)} bytes")
            reports = b"".join(_REPORT.pack(*self._report(group)) for (group,) in _GROUP.iter_unpack(probe))
            await context.write(PreparedFrame(message=reports).SerializeToString())
