"""Lets the leader of the metadata group (group 0) query the nodes and send them orders, such as creating a replica.

This module implements `catalogue.observations.NodeClient`. It calls other nodes through `relay.py`. For its own
node, it calls the handlers directly. A node counts as up only if it responds with the data directory id that group 0
has recorded for it. `orders.py` is the receiving side.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.configuration import decode_configuration, encode_configuration
from paramserver.consensus.core.interface import Configuration, GroupId, Home, NodeId, ReplicaId
from paramserver.consensus.core.protocols import RAFT
from paramserver.consensus.transport.fitness import Cause, State
from paramserver.server.catalogue import protos
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey, UnregisteredNode
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.state import ModelId, NodeRecord, NodeState
from paramserver.server.observe.node_status import name_of
from paramserver.server.peers.groups import Groups
from paramserver.server.peers.relay import Relay
from paramserver.server.peers.unary_client import UnaryClient
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.messages import read
from paramserver.wire.methods import Method

ASK_TIMEOUT_S = 1.0
"""The timeout of a status request."""
ORDER_TIMEOUT_S = 12.0
WAITING = "waiting"


class GrpcNodeClient:
    """The client for one term of group 0's leader. `own_status` and `own_order` are this node's own handlers."""

    def __init__(
        self,
        groups: Groups,
        unary: UnaryClient,
        relay: Relay,
        *,
        term: int,
        cluster: bytes,
        nodes: Callable[[], dict[NodeId, NodeRecord]],
        own_status: Callable[[pb.StatusRequest], Awaitable[pb.NodeStatus]],
        own_order: Callable[[pb.OrderRequest], Awaitable[pb.OrderResponse]],
        protocol: str = RAFT,
    ) -> None:
        self._groups = groups
        self._unary = unary
        self._relay = relay
        self._term = term
        self._cluster = cluster
        self._protocol = protocol
        self._nodes = nodes
        self._own_status = own_status
        self._own_order = own_order

    # --- Status queries

    async def survey(self, nodes: Iterable[NodeRecord], groups: Iterable[GroupId]) -> Survey:
        asked = [node for node in nodes if node.state is not NodeState.REMOVED]
        found = await asyncio.gather(*map(self._status_at, asked))
        responses = [(node, status) for node, status in zip(asked, found, strict=True) if status is not None]
        answers = {node.node: status for node, status in responses if status.node_uuid == node.node_uuid}
        # A directory that any node is connected to has only changed its address, so nothing may succeed it.
        present = answers.keys() | {peer for status in answers.values() for peer in _connected_peers(status)}
        waiting = [status for node, status in responses if node.node not in present and status.state == WAITING]
        observed: dict[GroupId, ObservedGroup] = {}
        for status in answers.values():
            for state in status.groups:
                seen = observed_group(state)
                if seen is not None and _newer(seen, observed.get(seen.group)):
                    observed[seen.group] = seen
        return Survey(
            frozenset(answers),
            observed,
            tuple(group for group in groups if group not in observed),
            {node: status.directory for node, status in answers.items()},
            {node: status.memory_capacity for node, status in answers.items()},
            {node: status.zone for node, status in answers.items()},
            {(state.group, node): state.replica for node, status in answers.items() for state in status.groups},
            volumes={node: status.pace.volume_bytes for node, status in answers.items()},
            volume_sizes={node: status.pace.volume_size_bytes for node, status in answers.items()},
            unfit=frozenset(node for node, status in answers.items() if _is_unfit(status)),
            full=frozenset(node for node, status in answers.items() if _is_full(status)),
            starting=frozenset(node for node, status in answers.items() if _is_starting(status)),
            broken=frozenset((one.group, n) for n, status in answers.items() for one in status.groups if one.problem),
            left_behind=frozenset(peer.node for one in answers.values() for peer in one.pace.peers if peer.left_behind),
            connected={node: _connected_peers(status) for node, status in answers.items() if status.HasField("pace")},
            machines={node: status.machine for node, status in answers.items()},
            successors={status.node: _unregistered(status) for status in waiting if self._has_same_protocol(status)},
            foundings={node: read(Founding, status.founding) for node, status in answers.items()},
            last_known={group: tuple(node for _, node in self._groups.places(group)) for group in self._groups.layout},
            table_bytes=_table_bytes(answers.values()),
        )

    async def observe_group(self, group: GroupId) -> ObservedGroup:
        waiting = self._groups.candidates(group)
        asked: set[NodeId] = set()
        while waiting:
            number = waiting.pop(0)
            node = self._nodes().get(number)
            if number in asked or node is None:
                continue
            asked.add(number)
            status = await self._ask(node)
            state = next((one for one in status.groups if one.group == group), None) if status is not None else None
            if state is None:
                continue
            seen = observed_group(state)
            if seen is not None and seen.leader and seen.serving:
                self._groups.announced(group, seen.term, number)
                return seen
            if state.leader_node:
                waiting.insert(0, state.leader_node)
            waiting += [member.node for member in state.members]
        raise Refusal(
            Reason.NOT_READY, f"group {group} has no reachable leader; tried nodes {sorted(asked)}", group=group
        )

    async def identify(self, address: str) -> UnregisteredNode:
        request = pb.StatusRequest(brief=True)
        try:
            try:
                found = await self._unary.call(
                    address, Method.STATUS.path, request, pb.NodeStatus, ASK_TIMEOUT_S, any_cluster=True
                )
            except Refusal as first:
                # Keep only the root cause from gRPC's long message.
                cause = first.message.rpartition("last error: ")[2]
                found = await self._unary.call(
                    address, Method.STATUS.path, request, pb.NodeStatus, ASK_TIMEOUT_S, patient=True, any_cluster=True
                )
        except Refusal:
            raise Refusal(
                Reason.CONFLICT,
                f"no server responds at {address}: {cause}",
                condition=Condition.NOT_STARTED,
                field="address",
                hint="start it first: paramserver server --node N --join HOST:PORT --members ... --data-dir DIR",
            ) from None
        if not self._has_same_protocol(found):
            raise Refusal(
                Reason.WRONG_CLUSTER,
                f"the server at {address} runs {found.protocol or RAFT}, but this cluster runs {self._protocol}",
                hint=f"start it with --protocol {self._protocol}, on a version that has this flag",
            )
        return _unregistered(found)

    def _has_same_protocol(self, status: pb.NodeStatus) -> bool:
        return (status.protocol or RAFT) == self._protocol

    async def _ask(self, node: NodeRecord) -> pb.NodeStatus | None:
        """Return the node's status, or None if the node does not respond with its recorded data directory."""
        status = await self._status_at(node)
        return status if status is not None and status.node_uuid == node.node_uuid else None

    async def _status_at(self, node: NodeRecord) -> pb.NodeStatus | None:
        """Return the status of the server at the node's address, if it has the node's number and cluster."""
        node = self._groups.with_current_address(node)
        request = pb.StatusRequest(brief=True)
        try:
            if node.node == self._groups.node:
                status = await self._own_status(request)
            else:
                status = await self._relay.call(node.node, node.address, Method.STATUS, request, ASK_TIMEOUT_S)
        except Refusal:
            return None
        return status if (status.node, status.cluster) == (node.node, self._cluster) else None

    # --- Orders

    async def tell(self, node: NodeRecord, placement: Placement) -> None:
        directory = protos.from_directory(placement)
        await self._order(Home(0, node.node, node.node_uuid, node.address), pb.OrderRequest(directory=directory))

    async def create(self, home: Home, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        create = pb.CreateReplica(group=group, replica=replica, configuration=encode_configuration(configuration))
        await self._order(home, pb.OrderRequest(create=create))

    async def delete(self, home: Home, group: GroupId, replica: ReplicaId) -> None:
        await self._order(home, pb.OrderRequest(delete=pb.DeleteReplica(group=group, replica=replica)))

    async def change(
        self,
        observed: ObservedGroup,
        *,
        voters: tuple[ReplicaId, ...],
        learners: tuple[ReplicaId, ...],
        new: Home | None = None,
    ) -> None:
        change = pb.ChangeMembers(group=observed.group, expected_index=observed.index, voters=voters, learners=learners)
        if new is not None:
            change.new_replica = new.replica
            change.node = new.node
            change.node_uuid = new.uuid
            change.address = new.address
        await self._order(self._home(observed.leader_node), pb.OrderRequest(change=change))

    async def transfer(self, observed: ObservedGroup, to: ReplicaId) -> None:
        transfer = pb.TransferLeadership(group=observed.group, replica=to)
        response = await self._order(self._home(observed.leader_node), pb.OrderRequest(transfer=transfer))
        if response.leader_node:
            self._groups.announced(observed.group, response.term, response.leader_node)

    async def pause(self, observed: ObservedGroup, cut: int) -> dict[ModelId, int]:
        pause = pb.PauseSteps(group=observed.group, cut=cut)
        response = await self._order(self._home(observed.leader_node), pb.OrderRequest(pause=pause))
        return {one.model: one.version for one in response.versions}

    async def resume(self, observed: ObservedGroup, cut: int) -> None:
        resume = pb.ResumeSteps(group=observed.group, cut=cut)
        await self._order(self._home(observed.leader_node), pb.OrderRequest(resume=resume))

    def _home(self, number: NodeId) -> Home:
        node = self._nodes().get(number)
        if node is None:
            raise Refusal(Reason.NOT_READY, f"the address of node {number} is unknown")
        return Home(0, node.node, node.node_uuid, node.address)

    async def _order(self, home: Home, request: pb.OrderRequest) -> pb.OrderResponse:
        known = self._groups.nodes.get(home.node)
        if known is not None and known.node_uuid == home.uuid:
            home = replace(home, address=known.address)  # The node may have moved since `home` was recorded.
        request.cluster = self._cluster
        request.node = home.node
        request.node_uuid = home.uuid
        request.term = self._term
        if home.node == self._groups.node:
            return await self._own_order(request)
        return await self._relay.call(home.node, home.address, Method.ORDER, request, ORDER_TIMEOUT_S)


def observed_group(state: pb.GroupState) -> ObservedGroup | None:
    """Return the group as a replica reports it, or None if the replica is stopped or has no configuration."""
    try:
        configuration = decode_configuration(state.configuration)
    except ValueError:
        return None
    leads = state.role == "leader"
    return ObservedGroup(
        group=state.group,
        configuration=configuration,
        index=state.configuration_index,
        leader=state.replica if leads else 0,
        term=state.term,
        serving=state.serving,
        commit_index=state.commit_index,
        last_index=state.last_index,
        match={member.replica: member.match_index for member in state.members if member.match_index},
    )


def _newer(seen: ObservedGroup, known: ObservedGroup | None) -> bool:
    """Return whether `seen` is a better report of the group than `known`.

    A leader's report is better than a follower's. Between two leaders, the higher term wins. Otherwise, the newer
    configuration wins.
    """
    if known is None:
        return True
    return (bool(seen.leader), seen.term if seen.leader else 0, seen.index) > (
        bool(known.leader),
        known.term if known.leader else 0,
        known.index,
    )


def _table_bytes(statuses: Iterable[pb.NodeStatus]) -> Counter[tuple[ModelId, GroupId]]:
    """Return the bytes of each model's rows in each group, according to its largest replica."""
    largest = Counter[tuple[ModelId, GroupId]]()
    for state in (state for status in statuses for state in status.groups):
        in_replica = Counter[tuple[ModelId, GroupId]]()
        for table in state.tables:
            in_replica[table.model, state.group] += table.memory_bytes
        largest |= in_replica
    return largest


def _is_unfit(status: pb.NodeStatus) -> bool:
    return status.disk_full or status.pace.verdict.state == name_of(State.UNFIT)


def _unregistered(status: pb.NodeStatus) -> UnregisteredNode:
    return UnregisteredNode(
        status.node,
        status.node_uuid,
        status.cluster,
        status.address,
        waiting=status.state == WAITING,
        memory=status.memory_capacity,
        volume=status.pace.volume_bytes,
    )


def _connected_peers(status: pb.NodeStatus) -> frozenset[NodeId]:
    return frozenset(peer.node for peer in status.pace.peers if peer.connected)


def _is_full(status: pb.NodeStatus) -> bool:
    return status.pace.verdict.cause == name_of(Cause.FULL_DISK)


def _is_starting(status: pb.NodeStatus) -> bool:
    """A node without replicas judges itself as empty once it runs."""
    return not status.groups and status.pace.verdict.state == name_of(State.UNKNOWN)
