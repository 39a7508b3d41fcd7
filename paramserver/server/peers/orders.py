"""Executes the orders that the leader of the metadata group (group 0) sends to this node.

An order updates the list of nodes, creates or deletes a replica, changes a group's members or leader, or pauses and
resumes training. Every order is safe to repeat.

An order names the cluster, the node's data directory and the sender's term. It is rejected if it is meant for another
cluster or data directory, or if this node has seen a higher term. A membership change also names the configuration that
it is based on, and is rejected if the group's configuration has changed since.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.configuration import decode_configuration
from paramserver.consensus.core.interface import Configuration, GroupId, Home, MembershipChange, NodeId
from paramserver.consensus.runtime.interface import Committed, Refused, Transferred
from paramserver.server.calls.futures import result_of
from paramserver.server.calls.handlers import Context
from paramserver.server.catalogue.state import ModelId
from paramserver.server.hosting import Hosting
from paramserver.server.peers.groups import Groups, Hosted, propose
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine import commands
from paramserver.v1 import paramserver_pb2 as pb

T = TypeVar("T")


CHANGE_TIMEOUT_MS = 5_000
"""How long to wait for a membership change to commit. It may still commit after this timeout."""
TRANSFER_TIMEOUT_MS = 7_000
DRAINED_CHECK_S = 0.001
NOTHING = commands.HoldShard(model=0, generation=0, number=0, step=0, check_only=True)
"""A command that has no effect, because it only queries model 0, which never exists."""


class Orders:
    """Serves the `Order` call.

    `node_uuid` is the id of this node's data directory. `term` returns the highest term that this node's replica of
    group 0 has seen.
    """

    def __init__(
        self,
        hosting: Hosting,
        groups: Groups,
        *,
        cluster: bytes,
        node_uuid: bytes,
        term: Callable[[], int],
        leaders: Mapping[GroupId, ShardLeader],
    ) -> None:
        self._hosting = hosting
        self._groups = groups
        self._cluster = cluster
        self._node_uuid = node_uuid
        self._term = term
        self._leaders = leaders
        self._seen = 0

    async def order(self, request: pb.OrderRequest, context: Context = None) -> pb.OrderResponse:
        self._check(request)
        match request.WhichOneof("kind"):
            case "directory":
                await self._hosting.adopt(request.directory)
            case "create":
                create = request.create
                self._group(create.group)
                await self._hosting.create(create.group, create.replica, _configuration(create.configuration))
            case "delete":
                await self._hosting.delete(request.delete.group, request.delete.replica)
            case "change":
                await self._change(request.change)
            case "transfer":
                node, term = await self._transfer(request.transfer)
                return pb.OrderResponse(leader_node=node, term=term)
            case "pause":
                versions = await self._pause(request.pause)
                return pb.OrderResponse(versions=[pb.ModelVersion(model=at, version=one) for at, one in versions])
            case "resume":
                await self._resume(request.resume)
            case _:
                raise invalid("kind", "an order that this version supports", "another one")
        return pb.OrderResponse()

    def _check(self, request: pb.OrderRequest) -> None:
        if request.cluster != self._cluster:
            raise Refusal(Reason.WRONG_CLUSTER, "the order is for another cluster", field="cluster")
        if request.node != self._groups.node or request.node_uuid != self._node_uuid:
            raise Refusal(
                Reason.CONFLICT,
                f"the order is for node {request.node} with data directory {request.node_uuid.hex()}, but this is "
                f"node {self._groups.node} with {self._node_uuid.hex()}",
                field="node_uuid",
            )
        self._seen = max(self._seen, self._term())
        if request.term < self._seen:
            raise Refusal(
                Reason.STALE_EPOCH,
                f"the order is from term {request.term} of group 0, but this node has seen term {self._seen}",
                field="term",
                group=0,
                term=self._seen,
            )
        self._seen = request.term

    def _group(self, group: GroupId) -> None:
        if group not in self._groups.layout:
            raise Refusal(Reason.NOT_FOUND, f"group {group} does not exist", field="group", group=group)

    def _led(self, group: GroupId) -> Hosted:
        self._group(group)
        hosted = self._groups.hosted.get(group)
        if hosted is None or self._groups.leader(group)[0] != self._groups.node:
            raise self._groups.elsewhere(group)
        return hosted

    async def _change(self, change: pb.ChangeMembers) -> None:
        hosted = self._led(change.group)
        core = hosted.handle.status().core
        if core is None or core.configuration_index != change.expected_index:
            index = 0 if core is None else core.configuration_index
            raise Refusal(
                Reason.STALE_EPOCH,
                f"group {change.group} has the configuration at index {index}, expected {change.expected_index}",
                group=change.group,
            )
        homes: tuple[Home, ...] = ()
        if change.new_replica:
            homes = (Home(change.new_replica, change.node, change.node_uuid, change.address),)
        wanted = MembershipChange(tuple(change.voters), tuple(change.learners), homes)
        outcome = await _outcome(lambda done: hosted.handle.propose_membership(wanted, done), CHANGE_TIMEOUT_MS)
        match outcome:
            case Committed():
                return
            case Refused(reason=reason, busy=True):
                raise Refusal(Reason.NOT_READY, reason or "the group is busy", group=change.group)
            case Refused(reason=reason):
                if self._groups.leader(change.group)[0] != self._groups.node:
                    raise self._groups.elsewhere(change.group)
                raise Refusal(Reason.CONFLICT, reason or "the membership change was rejected", group=change.group)
            case _:
                raise Refusal(Reason.NOT_READY, f"group {change.group}'s leader changed before the outcome was known")

    async def _transfer(self, transfer: pb.TransferLeadership) -> tuple[NodeId, int]:
        hosted = self._led(transfer.group)
        outcome = await _outcome(lambda done: hosted.handle.transfer(transfer.replica, done), TRANSFER_TIMEOUT_MS)
        match outcome:
            case Transferred(term=term):
                return self._groups.leader(transfer.group)[0], term
            case Refused(reason=reason, busy=True):
                raise Refusal(Reason.NOT_READY, reason or "the group is busy", group=transfer.group)
            case _:
                reason = getattr(outcome, "reason", "")
                raise Refusal(
                    Reason.CONFLICT,
                    f"leadership of group {transfer.group} was not transferred: {reason or 'another node leads'}",
                    group=transfer.group,
                )

    async def _pause(self, pause: pb.PauseSteps) -> list[tuple[ModelId, int]]:
        """Pause training in the group, wait for the updates in progress, and return each model's highest version."""
        hosted, leader = self._led(pause.group), self._leaders[pause.group]
        leader.pause(pause.cut)
        while not leader.drained():  # noqa: ASYNC110 (pauses are rare, and this waits only for one sum)
            await asyncio.sleep(DRAINED_CHECK_S)
        # Commit a no-op as a barrier. When it has been applied, all earlier proposals have been applied too.
        outcome = await propose(hosted.handle, bytes(commands.encode(NOTHING)))
        if not isinstance(outcome, Committed):
            raise Refusal(Reason.NOT_READY, f"group {pause.group} is not accepting commands", group=pause.group)
        return [(model, shard.highest_version) for model, shard in hosted.machine.shards.items()]

    async def _resume(self, resume: pb.ResumeSteps) -> None:
        leader = self._leaders.get(resume.group)
        # The sender needs to know that the group stayed paused until now. Another replica may have become the leader
        # without this node noticing, and would have continued training. So confirm that this node still leads.
        confirmed = leader is not None and await result_of(leader.confirm)
        if leader is None or not leader.resume(resume.cut) or not confirmed:
            raise Refusal(
                Reason.CONFLICT, f"group {resume.group} changed its leader or resumed automatically", group=resume.group
            )


async def _outcome(ask: Callable[[Callable[[Any], None]], object], timeout_ms: int) -> Any:
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            return await result_of(ask)
    except TimeoutError:
        raise Refusal(Reason.NOT_READY, f"not finished within {timeout_ms} ms; it may still complete") from None


def _configuration(data: bytes) -> Configuration:
    try:
        return decode_configuration(data)
    except ValueError as error:
        raise invalid("configuration", "a configuration of this format", error) from None
