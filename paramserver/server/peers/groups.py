"""Tracks the members and leaders of all Raft groups, so that this node can redirect clients.

A leader's address is only a hint and may be out of date. A group's membership is the newest of three sources: the log
of the group's replica on this node, the directory, and the bootstrap configuration. The directory is the versioned list
of nodes and group members that the leader of the metadata group (group 0) sends to every node.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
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
from paramserver.server.calls.futures import result_of
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP
from paramserver.server.catalogue.placement.facts import ClusterFacts
from paramserver.server.catalogue.placement.records import FIRST_REPLICA, GroupMembers
from paramserver.server.catalogue.state import NodeRecord, NodeState


@dataclass(frozen=True, slots=True)
class Hosted:
    """A replica on this node. `machine` is its state machine."""

    group: GroupId
    replica: ReplicaId
    handle: GroupHandle
    machine: Any


class Groups:
    """This node's knowledge of the cluster's groups.

    The constructor takes the bootstrap `addresses` and `layout`. `hosting.py` updates `hosted` as it creates and
    deletes replicas.
    """

    def __init__(
        self, *, node: NodeId, addresses: Mapping[NodeId, str], layout: Mapping[GroupId, Configuration]
    ) -> None:
        self.node = node
        self.addresses: dict[NodeId, str] = dict(addresses)
        """The current address of each node. The dictionary is updated in place."""
        self.layout = layout
        self.hosted: dict[GroupId, Hosted] = {}
        self.directory = 0
        """The version of the latest directory, or 0 if none has been received."""
        self.nodes: dict[NodeId, NodeRecord] = {}
        """The nodes in the latest directory."""
        self.facts = ClusterFacts()
        """The facts in the latest directory."""
        self.replicas = 0
        """The number of replicas per group in the latest directory, or 0 if none was ever set."""
        self.moved: dict[NodeId, tuple[bytes, str]] = {}
        """Maps each node whose address has changed to (id of its data directory on disk, new address). An entry is
        removed once group 0 has recorded the new address.
        """
        self._members: Mapping[GroupId, GroupMembers] = {}
        self._announced: dict[GroupId, tuple[int, NodeId]] = {}

    def adopt_directory(
        self, version: int, nodes: Iterable[NodeRecord], members: Mapping[GroupId, GroupMembers]
    ) -> bool:
        """Adopt a directory from group 0. Return False and ignore it if a newer version is known."""
        if version < self.directory:
            return False
        self.directory = version
        known = {node.node: node for node in nodes}
        self.moved = {
            node: (uuid, address)
            for node, (uuid, address) in self.moved.items()
            if node not in known or (known[node].node_uuid == uuid and known[node].address != address)
        }
        self.nodes = {node.node: self.with_current_address(node) for node in known.values()}
        self._members = dict(members)
        for node in self.nodes.values():
            if node.state is NodeState.REMOVED:
                self.addresses.pop(node.node, None)
            else:
                self.addresses[node.node] = node.address
        return True

    def with_current_address(self, node: NodeRecord) -> NodeRecord:
        """Return the node's record, with its new address if it has moved."""
        uuid, address = self.moved.get(node.node, (b"", ""))
        # Comparing the uuids is not enough. While a cluster starts, a record's uuid is empty, and would match the
        # default `b""` of a node that has not moved. So also require an address.
        return replace(node, address=address) if address and uuid == node.node_uuid else node

    def adopt_reported_address(self, node: NodeId, address: str) -> None:
        """Apply the address that a node reported for itself. It overrides a conflicting entry in `moved`."""
        if self.moved.get(node, (b"", address))[1] != address:
            del self.moved[node]
            self.addresses[node] = address

    def configuration(self, group: GroupId) -> Configuration | None:
        """Return the group's newest known configuration, or None if the group does not exist."""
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
        """Return (replica, node) for each member of the group. Voters come first, in configuration order."""
        configuration = self.configuration(group)
        if configuration is None:
            return []
        members = members_of(configuration)
        ordered = [*configuration.voters, *sorted(members - set(configuration.voters))]
        return [(replica, home_of(configuration, replica)) for replica in ordered]

    def holders(self) -> set[NodeId]:
        """Return the nodes that have a member of some group, as far as this node knows. Any thread may call this."""
        found: set[NodeId] = set()
        for group, initial in self.layout.items():
            hosted, known = self.hosted.get(group), self._members.get(group)
            configuration = initial if known is None else known.configuration
            if hosted is not None and not hosted.handle.problem:
                configuration = hosted.handle.configuration
            found.update(home_of(configuration, member) for member in members_of(configuration))
        return found

    def certain_holders(self) -> set[NodeId]:
        """Return the nodes that have a member, without group 0's unless this node has a replica of it.

        The directory does not record that group 0 has dropped voters, so it may list them indefinitely.
        """
        known = [group for group in self.layout if group != CATALOGUE_GROUP or group in self.hosted]
        return {node for group in known for _, node in self.places(group)}

    def announced(self, group: GroupId, term: int, node: NodeId) -> None:
        """Record the leader of a group, which need not have a replica on this node."""
        if term >= self._announced.get(group, (0, 0))[0]:
            self._announced[group] = (term, node)

    def leader(self, group: GroupId) -> tuple[NodeId, int]:
        """Return the node and the term of the group's leader. The node is 0 if the leader is unknown."""
        hosted = self.hosted.get(group)
        if hosted is not None:
            _, node, term = hosted.handle.leader()
            return node, term
        term, node = self._announced.get(group, (0, 0))
        return (0 if node == self.node else node), term  # This node cannot lead a group that it no longer hosts.

    def node_at(self, address: str) -> NodeId:
        """Return the node at this address, or 0 if there is none."""
        return next((node for node, known in self.addresses.items() if known == address), 0)

    def elsewhere(self, group: GroupId) -> Refusal:
        """Return the error for a request that needs the group's leader but cannot be served here.

        The error is NOT_LEADER, with the leader's address if it is known. If this node is the leader but is still
        applying earlier entries, the error is NOT_READY.
        """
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
        """Return the nodes that may lead the group, starting with the most likely one."""
        leader, _ = self.leader(group)
        nodes = list(dict.fromkeys(node for _, node in self.places(group) if node))
        return [leader, *(node for node in nodes if node != leader)] if leader else nodes


def home_of(configuration: Configuration, replica: ReplicaId) -> NodeId:
    """Return the node that hosts a replica, or 0 if unknown. A bootstrap replica has the same id as its node."""
    return node_of(configuration, replica) or (replica if replica < FIRST_REPLICA else 0)


async def propose(handle: GroupHandle, payload: bytes, *, urgent: bool = False) -> Outcome:
    """Propose a command to the group, and await its outcome on the event loop."""
    return await result_of(partial(handle.propose, payload, crc32c(payload), urgent=urgent))
