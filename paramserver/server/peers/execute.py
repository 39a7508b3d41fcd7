"""Lets the leader of the metadata group (group 0) commit commands in the data groups.

`Executor` finds a data group's leader and sends it the command, and the `InternalService` on that leader's node commits
the command. Only small, idempotent commands are sent this way (create, open, set view, hold, set rate, pin, delete),
never weights. Each attempt has a deadline. A reply means that the data group's leader has committed and applied the
command.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from paramserver.common.errors import Reason, Refusal, disk_full, invalid
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.runtime.interface import Committed, Refused
from paramserver.server.calls.handlers import Context, MethodHandlers
from paramserver.server.catalogue.reconciler import ShardReply
from paramserver.server.peers.groups import Groups, propose
from paramserver.server.peers.relay import Relay
from paramserver.server.shard.machine import commands, results
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read
from paramserver.wire.methods import Method

ATTEMPT_TIMEOUT_S = 2.0
"""How long to wait for one node before trying the next."""
COMMAND_BYTES_MAX = 2 << 20
REDIRECTS_MAX = 8
"""The most nodes that are tried for one command before the caller backs off."""


Order: TypeAlias = Callable[[pb.OrderRequest, Context], Awaitable[pb.OrderResponse]]
Consult: TypeAlias = Callable[[pb.ConsultRequest, Context], Awaitable[pb.ConsultResponse]]
Join: TypeAlias = Callable[[pb.JoinRequest, Context], Awaitable[pb.JoinResponse]]


class InternalService:
    """Serves the other nodes of the cluster."""

    def __init__(self, groups: Groups, cluster: bytes, orders: Order, relay: Relay) -> None:
        self._groups = groups
        self._cluster = cluster
        self._orders = orders
        self._relay = relay

    def handlers(
        self, calls: MethodHandlers, consult: Consult | None = None, join: Join | None = None
    ) -> grpc.GenericRpcHandler:
        methods: dict[Method, Any] = {
            Method.EXECUTE: self._execute,
            Method.ORDER: self._orders,
            Method.RELAY: self._relay.serve,
        }
        if consult is not None:
            methods[Method.CONSULT] = consult
        if join is not None:
            methods[Method.JOIN] = join
        return calls.service(methods)

    async def _execute(self, request: pb.ExecuteRequest, context: Context) -> pb.ExecuteResponse:
        if request.cluster != self._cluster:
            raise Refusal(Reason.WRONG_CLUSTER, "the request is for another cluster", field="cluster")
        return pb.ExecuteResponse(result=await self.commit(request.group, request.command))

    async def commit(self, group: GroupId, command: bytes) -> bytes:
        """Commit the command through this node's replica, and return a serialized `ShardResult`."""
        if len(command) > COMMAND_BYTES_MAX:
            raise invalid("command", f"at most {COMMAND_BYTES_MAX} bytes", len(command), reason=Reason.TOO_LARGE)
        if command[:2] != bytes((commands.OTHER, commands.FORMAT)):
            raise invalid("command", "a small command of format 1", command[:2])
        hosted = self._groups.hosted.get(group)
        if hosted is None or group == 0:
            raise self._groups.elsewhere(group)
        outcome = await propose(hosted.handle, command, urgent=True)
        match outcome:
            case Committed():
                return results.encode_result(outcome.result)
            case Refused(busy=True):
                raise Refusal(
                    Reason.BUSY,
                    f"group {group} is not accepting commands: {outcome.reason or 'too many are pending'}",
                    retry_after_ms=50,
                )
            case Refused(full=True):
                raise disk_full(group)
            case Refused():
                raise self._groups.elsewhere(group)
            case _:
                raise Refusal(Reason.NOT_READY, f"group {group}'s leader changed before the outcome was known")


class Executor:
    """Implements `catalogue.reconciler.Execute`. Commands for groups that this node leads go directly to `local`."""

    def __init__(self, groups: Groups, local: InternalService, cluster: bytes, relay: Relay) -> None:
        self._groups = groups
        self._local = local
        self._cluster = cluster
        self._relay = relay

    async def __call__(self, group: GroupId, command: commands.Small) -> ShardReply:
        known = self._known(group, command)
        if known is not None:
            return known
        raw = bytes(commands.encode(command))
        waiting = self._groups.candidates(group)
        asked: set[NodeId] = set()
        last = Refusal(Reason.NOT_READY, f"no node of group {group} responds")
        while waiting and len(asked) < REDIRECTS_MAX:
            node = waiting.pop(0)
            if node in asked:
                continue
            asked.add(node)
            try:
                reply = await self._ask(node, group, raw)
            except Refusal as refusal:
                last = refusal
                leader = self._member_at(group, refusal.leader_address)
                if leader:
                    self._groups.announced(group, refusal.term, leader)
                    waiting.insert(0, leader)
            else:
                # Only the leader commits. Without this record, every command would wait for the same silent node.
                _, term = self._groups.leader(group)
                self._groups.announced(group, term, node)
                return reply
        raise last

    def _member_at(self, group: GroupId, address: str) -> NodeId:
        """Return the node at this address, or 0. Several nodes may share it, so a member of the group comes first."""
        members, addresses = {node for _, node in self._groups.places(group)}, self._groups.addresses
        return max((node for node in addresses if addresses[node] == address), key=members.__contains__, default=0)

    def _known(self, group: GroupId, command: commands.Small) -> ShardReply | None:
        """Return the command's reply if this node's replica of the group has already applied it, or else None.

        A new leader of group 0 resends two commands per model, although most of them took effect long ago. This
        shortcut avoids committing them again.
        """
        hosted = self._groups.hosted.get(group)
        if hosted is None or hosted.handle.distrusted:
            return None
        answer = hosted.machine.repeated_answer(command)
        if answer is None:
            return None
        return ShardReply(
            ok=True,
            lowest_version=answer.lowest_version,
            view=answer.view,
            highest_version=answer.highest_version,
            ahead=answer.ahead,
        )

    async def _ask(self, node: NodeId, group: GroupId, raw: bytes) -> ShardReply:
        """Send the command to one node and return its reply. Raise `Refusal` if that fails."""
        if node == self._groups.node:
            try:
                async with asyncio.timeout(ATTEMPT_TIMEOUT_S * self._relay.patience):
                    return _reply(await self._local.commit(group, raw))
            except TimeoutError:
                raise Refusal(Reason.NOT_READY, f"group {group} did not commit in time") from None
        address = self._groups.addresses.get(node, "")
        if not address:
            raise Refusal(Reason.NOT_READY, f"the address of node {node} is unknown")
        request = pb.ExecuteRequest(cluster=self._cluster, group=group, command=raw)
        return _reply((await self._relay.call(node, address, Method.EXECUTE, request, ATTEMPT_TIMEOUT_S)).result)


def _reply(raw: bytes) -> ShardReply:
    try:
        result = pb.ShardResult.FromString(raw)
    except DecodeError:
        raise Refusal(Reason.INTERNAL, "cannot decode a data group's response") from None
    return read(ShardReply, result)
