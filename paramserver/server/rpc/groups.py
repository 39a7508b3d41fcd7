"""Knows the groups, their members, and their leaders, and sends clients to the right node.

Invariants: the address of a leader is only a hint, which may be out of date; the members of a group hosted here are
those in its own log, of other groups the last that group 0 heard of, and before that those of the bootstrap. Must not
know: what the groups hold.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.configuration import members_of, node_of
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime import GroupHandle
from paramserver.consensus.runtime.interface import Outcome
from paramserver.server.catalogue.placement.records import FIRST_REPLICA, GroupMembers
from paramserver.server.catalogue.state import NodeRecord, NodeState
from paramserver.server.rpc.futures import result_of


@dataclass(frozen=True, slots=True)
class Hosted:
    """A replica on this node. `machine`: the group's state machine."""

    group: GroupId
    replica: ReplicaId
    handle: GroupHandle
    machine: Any


class Groups:
    """`hosting.py` keeps `hosted` up to date as replicas come and go. `addresses` and `layout`: of the bootstrap."""

    def __init__(
        self, *, node: NodeId, addresses: Mapping[NodeId, str], layout: Mapping[GroupId, Configuration]
    ) -> None:
        self.node = node
        self.addresses: dict[NodeId, str] = dict(addresses)
        """Where nodes are reached. Changed in place."""
        self.layout = layout
        self.hosted: dict[GroupId, Hosted] = {}
        self.directory = 0
        """Version of group 0's directory of nodes and members; 0: none yet."""
        self.nodes: dict[NodeId, NodeRecord] = {}
        """From group 0's directory."""
        self.moved: dict[NodeId, tuple[bytes, str]] = {}
        """(data folder, address) of nodes that have moved, until group 0 has their new address on record."""
        self._members: Mapping[GroupId, GroupMembers] = {}
        self._announced: dict[GroupId, tuple[int, NodeId]] = {}

    def told(self, version: int, nodes: Iterable[NodeRecord], members: Mapping[GroupId, GroupMembers]) -> bool:
        """Take over group 0's directory. False if a newer one is known."""
        if version < self.directory:
            return False
        self.directory = version
        known = {node.node: node for node in nodes}
        self.moved = {
            node: (uuid, address)
            for node, (uuid, address) in self.moved.items()
            if node not in known or (known[node].node_uuid == uuid and known[node].address != address)
        }
        self.nodes = {node.node: self.found(node) for node in known.values()}
        self._members = dict(members)
        for node in self.nodes.values():
            if node.state is NodeState.REMOVED:
                self.addresses.pop(node.node, None)
            else:
                self.addresses[node.node] = node.address
        return True

    def found(self, node: NodeRecord) -> NodeRecord:
        """The node as group 0 has it on record, with the address where it is now."""
        uuid, address = self.moved.get(node.node, (b"", ""))
        # While a cluster starts, the folders of its nodes are not known yet: no folder is not the same folder.
        return replace(node, address=address) if address and uuid == node.node_uuid else node

    def says(self, node: NodeId, address: str) -> None:
        """The node itself gives this address, which counts more than the member list."""
        if self.moved.get(node, (b"", address))[1] != address:
            del self.moved[node]
            self.addresses[node] = address

    def configuration(self, group: GroupId) -> Configuration | None:
        """The newest configuration known here; None if there is no such group."""
        known = self._members.get(group)
        index, newest = (known.index, known.configuration) if known is not None else (0, self.layout.get(group))
        hosted = self.hosted.get(group)
        if hosted is not None:
            status = hosted.handle.status()
            core = status.core
            if core is not None and core.configuration is not None and core.configuration_index >= index:
                return core.configuration
        return newest

    def places(self, group: GroupId) -> list[tuple[ReplicaId, NodeId]]:
        """(member, node), voters first, in their order."""
        configuration = self.configuration(group)
        if configuration is None:
            return []
        members = members_of(configuration)
        ordered = [*configuration.voters, *sorted(members - set(configuration.voters))]
        return [(replica, home_of(configuration, replica)) for replica in ordered]

    def announced(self, group: GroupId, term: int, node: NodeId) -> None:
        """Note the leader of a group, which need not be hosted here."""
        if term >= self._announced.get(group, (0, 0))[0]:
            self._announced[group] = (term, node)

    def leader(self, group: GroupId) -> tuple[NodeId, int]:
        """(node, term) of the leader as known here; node 0: unknown."""
        hosted = self.hosted.get(group)
        if hosted is not None:
            _, node, term = hosted.handle.leader()
            return node, term
        term, node = self._announced.get(group, (0, 0))
        return (0 if node == self.node else node), term  # it led the group before its replica was moved away

    def node_at(self, address: str) -> NodeId:
        """The node with that address; 0 if none is known."""
        return next((node for node, known in self.addresses.items() if known == address), 0)

    def elsewhere(self, group: GroupId) -> Refusal:
        """The refusal for a request that needs the leader: NOT_LEADER with its address, if that is known; NOT_READY if
        it is this node, which still applies earlier entries."""
        node, term = self.leader(group)
        if node == self.node:
            return Refusal(
                Reason.NOT_READY,
                f"node {self.node} has just become the leader of group {group} and is applying earlier entries",
                group=group,
                term=term,
                retry_after_ms=5,
            )
        return Refusal(
            Reason.NOT_LEADER,
            f"node {self.node} does not lead group {group}; "
            + (f"node {node} does" if node else "it has no leader now"),
            leader_address=self.addresses.get(node, ""),
            group=group,
            term=term,
            retry_after_ms=0 if node else 50,
            hint="" if node else "a majority of the group's nodes must be running and able to reach each other",
        )

    def candidates(self, group: GroupId) -> list[NodeId]:
        """Nodes to ask for the group's leader, the most likely one first."""
        leader, _ = self.leader(group)
        nodes = list(dict.fromkeys(node for _, node in self.places(group) if node))
        return [leader, *(node for node in nodes if node != leader)] if leader else nodes


def home_of(configuration: Configuration, replica: ReplicaId) -> NodeId:
    """Where a member lives; bootstrap replicas carry their node's number. 0: unknown."""
    return node_of(configuration, replica) or (replica if replica < FIRST_REPLICA else 0)


async def propose(handle: GroupHandle, payload: bytes) -> Outcome:
    """The outcome, on the event loop."""
    return await result_of(partial(handle.propose, payload, crc32c(payload)))


Propose = Callable[[bytes], Awaitable[Outcome]]
