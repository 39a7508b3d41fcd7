"""Defines the observed state of nodes and groups, and the interface for querying and changing them.

Every plan and every step of a replica move starts from a fresh observation, but the group may change right after it.
Each membership change therefore names the configuration that was observed, and the group rejects the change if its
configuration differs.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import field, replace
from typing import Protocol

from paramserver.consensus.core.configuration import members_of, next_replica_of, node_of
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, Home, NodeId, ReplicaId
from paramserver.server.catalogue.placement.facts import Founding
from paramserver.server.catalogue.placement.records import FIRST_REPLICA, Placement
from paramserver.server.catalogue.state import ModelId, NodeRecord


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedGroup:
    """A group as its leader reports it.

    If the group has no leader, `leader` is 0 and the values come from the replica with the newest configuration.
    `index` is the log index of the configuration. `serving` means that the leader has applied the no-op entry of its
    term.
    """

    group: GroupId
    configuration: Configuration
    index: int = 0
    leader: ReplicaId = 0
    term: int = 0
    serving: bool = False
    commit_index: int = 0
    last_index: int = 0
    match: Mapping[ReplicaId, int] = field(default_factory=dict)

    @property
    def settled(self) -> bool:
        """True if the configuration is committed and is not a joint configuration."""
        return not self.configuration.outgoing and self.commit_index >= self.index

    @property
    def members(self) -> frozenset[ReplicaId]:
        return members_of(self.configuration)

    @property
    def next_replica(self) -> ReplicaId:
        return next_replica_of(self.configuration)

    @property
    def leader_node(self) -> NodeId:
        return self.node_of(self.leader)

    def node_of(self, replica: ReplicaId) -> NodeId:
        """Return the node of a member, or 0 if it is unknown."""
        return node_of(self.configuration, replica) or (replica if replica < FIRST_REPLICA else 0)

    def uuid_of(self, replica: ReplicaId) -> bytes:
        """Return the uuid of a member's data directory. It is empty for the group's initial members."""
        return next((home.uuid for home in self.configuration.homes if home.replica == replica), b"")

    def at(self, node: NodeId) -> tuple[ReplicaId, ...]:
        """Return the members on `node`."""
        return tuple(sorted(member for member in self.members if self.node_of(member) == node))

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """The distinct nodes of all members."""
        return tuple(sorted({self.node_of(member) for member in self.members}))

    def voter_at(self, node: NodeId) -> ReplicaId:
        return next(voter for voter in self.configuration.voters if self.node_of(voter) == node)

    def voter_nodes(self) -> tuple[NodeId, ...]:
        return tuple(self.node_of(voter) for voter in self.configuration.voters)


@dataclass(frozen=True, slots=True)
class Survey:
    """The state of the cluster as its nodes just reported it.

    `up` lists the nodes that responded. `silent` lists the groups for which no replica responded. The *cluster
    directory* lists the nodes, group members and access tokens. `directories` gives the version of each node's copy of
    it.
    """

    up: frozenset[NodeId]
    groups: Mapping[GroupId, ObservedGroup]
    silent: tuple[GroupId, ...] = ()
    directories: Mapping[NodeId, int] = field(default_factory=dict)
    memory: Mapping[NodeId, int] = field(default_factory=dict)
    """The bytes of memory that each node may use, or 0 if unknown."""
    zones: Mapping[NodeId, str] = field(default_factory=dict)
    replicas: Mapping[tuple[GroupId, NodeId], ReplicaId] = field(default_factory=dict)
    """The replicas that the nodes store, including former members."""
    reserved: Mapping[GroupId, int] = field(default_factory=dict)
    """The bytes of memory that one replica of each group needs, according to the models' specs."""
    volumes: Mapping[NodeId, int] = field(default_factory=dict)
    """The bytes that each node's data directory may use, or 0 if unknown."""
    volume_sizes: Mapping[NodeId, int] = field(default_factory=dict)
    """The size of each node's whole volume, including the space that other files take, or 0 if unknown."""
    unfit: frozenset[NodeId] = frozenset()
    """The nodes that respond, but are full or have another lasting fault."""
    full: frozenset[NodeId] = frozenset()
    """The nodes whose disks are full."""
    stored: Mapping[GroupId, int] = field(default_factory=dict)
    """The bytes in a snapshot of each group, according to the models' specs."""
    starting: frozenset[NodeId] = frozenset()
    """The nodes that respond, but have not started their replicas yet."""
    broken: frozenset[tuple[GroupId, NodeId]] = frozenset()
    """The entries of `replicas` that cannot run."""
    connected: Mapping[NodeId, frozenset[NodeId]] = field(default_factory=dict)
    """For each node that reports them, the peers that are connected to it and that it does not judge as silent."""
    left_behind: frozenset[NodeId] = frozenset()
    """The nodes for which some leader no longer waits, because they are unfit or store nothing."""
    machines: Mapping[NodeId, str] = field(default_factory=dict)
    """A name that is equal for the nodes of one machine, or empty if unknown."""
    successors: Mapping[NodeId, UnregisteredNode] = field(default_factory=dict)
    """The servers of this cluster that wait at a node's address, with its number and a new data directory."""
    outdated: frozenset[NodeId] = frozenset()
    """The nodes without replicas that lack a feature which the cluster may use."""
    foundings: Mapping[NodeId, Founding] = field(default_factory=dict)
    """The cluster's random id as each node knows it."""
    last_known: Mapping[GroupId, tuple[NodeId, ...]] = field(default_factory=dict)
    """The nodes of each group's members according to the surveying node, even for the groups in `silent`."""
    table_bytes: Mapping[tuple[ModelId, GroupId], int] = field(default_factory=dict)
    """The memory that each model's present rows take in one replica of each group."""

    def is_sound(self, node: NodeId) -> bool:
        """Return whether the node responds, runs its replicas and has no lasting fault."""
        return node in self.up and node not in self.unfit and node not in self.starting

    def leader_reaches(self, observed: ObservedGroup, node: NodeId) -> bool:
        """Return whether the group's leader is connected to the node. Without its report, a response must do."""
        peers = self.connected.get(observed.leader_node)
        return node in self.up if peers is None else node == observed.leader_node or node in peers

    def lagging_voters(self, node: NodeRecord) -> dict[GroupId, ReplicaId]:
        """Return the node's voters that do not keep up. A node that only the survey cannot reach may keep up."""
        number, lost = node.node, self.lost_voters(node)
        is_unsound = number in self.successors or (number in self.up and not self.is_sound(number))
        # A node with lost voters stores nothing for them, which says nothing about its other voters.
        is_stuck = number in self.left_behind and not lost

        def lags(observed: ObservedGroup, voter: ReplicaId) -> bool:
            cannot_run = observed.group in lost or (observed.group, number) in self.broken
            is_behind = is_stuck and observed.match.get(voter, 0) < observed.commit_index
            return is_unsound or cannot_run or is_behind or not self.leader_reaches(observed, number)

        return {group: voter for group, voter in self.voters_on(number).items() if lags(self.groups[group], voter)}

    def volume_of(self, node: NodeId) -> int:
        """Return the bytes that the node may store, or 0 if unknown. An unfit node reports only its volume's size."""
        return self.volumes.get(node) or self.volume_sizes.get(node, 0)

    def with_capacity_of(self, newcomer: UnregisteredNode) -> Survey:
        """Add the memory and volume of a server that may not have been surveyed."""
        memory, volumes = {newcomer.node: newcomer.memory}, {newcomer.node: newcomer.volume}
        return replace(self, memory={**self.memory, **memory}, volumes={**self.volumes, **volumes})

    def voters_on(self, node: NodeId) -> dict[GroupId, ReplicaId]:
        """Return the voter that each group has on the node."""
        return {
            group: voter
            for group, observed in sorted(self.groups.items())
            for voter in observed.configuration.voters
            if observed.node_of(voter) == node
        }

    def lost_voters(self, node: NodeRecord) -> dict[GroupId, ReplicaId]:
        """Return the node's voters that were stored in an earlier data directory."""
        reports = node.node in self.up - self.starting

        def is_lost(group: GroupId, voter: ReplicaId) -> bool:
            if uuid := self.groups[group].uuid_of(voter):
                return uuid != node.node_uuid
            # No group records the directories of its initial members, so only the node itself can tell.
            return reports and self.replicas.get((group, node.node)) != voter

        return {group: voter for group, voter in self.voters_on(node.node).items() if is_lost(group, voter)}


@dataclass(frozen=True, slots=True)
class UnregisteredNode:
    """A server that may not belong to the cluster yet. `waiting` means that it is waiting to be admitted."""

    node: NodeId
    node_uuid: bytes
    cluster: bytes
    address: str
    waiting: bool
    memory: int = 0
    volume: int = 0


class NodeClient(Protocol):
    """The calls that the catalogue's leader makes to other nodes during one term.

    Every method except `survey` raises `Refusal` if the call failed or its outcome is unknown. All calls are safe to
    retry.
    """

    async def survey(self, nodes: Iterable[NodeRecord], groups: Iterable[GroupId]) -> Survey: ...

    async def observe_group(self, group: GroupId) -> ObservedGroup:
        """Return the group's current state, as its leader reports it."""

    async def identify(self, address: str) -> UnregisteredNode: ...

    async def tell(self, node: NodeRecord, placement: Placement) -> None:
        """Send the cluster directory to the node, and return once the node has stored it durably."""

    async def create(self, home: Home, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        """Create the replica unless it exists, and return once it is durable."""

    async def delete(self, home: Home, group: GroupId, replica: ReplicaId) -> None:
        """Delete the replica permanently. This succeeds if the replica does not exist."""

    async def change(
        self,
        observed: ObservedGroup,
        *,
        voters: tuple[ReplicaId, ...],
        learners: tuple[ReplicaId, ...],
        new: Home | None = None,
    ) -> None:
        """Change the group's members, provided that the observed configuration is still current.

        Returns when the final configuration is committed. A NOT_READY error is temporary, and occurs for example while
        a learner is catching up.
        """

    async def transfer(self, observed: ObservedGroup, to: ReplicaId) -> None:
        """Transfer the group's leadership, and return when `to` leads."""

    async def pause(self, observed: ObservedGroup, cut: int) -> Mapping[ModelId, int]:
        """Make the group's leader stop accepting gradients, for a backup.

        Returns the highest version of each model's blocks in the group, once pending updates have been applied.
        """

    async def resume(self, observed: ObservedGroup, cut: int) -> None:
        """End the pause. Raises `Refusal` if the group did not stay paused the entire time."""
