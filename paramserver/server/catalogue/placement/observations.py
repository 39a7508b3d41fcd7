"""What nodes and groups looked like a moment ago. Plans are made from it, and each step of a move begins with it.

Invariant: an observation may be out of date. So a change names the configuration that was observed, and the group
refuses it if another one is in force by then. Must not know: how nodes are asked.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import field
from typing import Protocol

from paramserver.consensus.core.configuration import members_of, next_replica_of, node_of
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, Home, NodeId, ReplicaId
from paramserver.server.catalogue.placement.records import FIRST_REPLICA, Placement
from paramserver.server.catalogue.state import ModelId, NodeRecord


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedGroup:
    """A group as its leader reports it; without a leader (`leader` 0), as the replica with the newest configuration
    does. `index`: of the configuration's log entry, committed once `commit_index` has reached it. `serving`: the leader
    has applied its no-op."""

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
        """Not joint, and committed."""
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
        """Where a member lives; 0 when nobody knows."""
        return node_of(self.configuration, replica) or (replica if replica < FIRST_REPLICA else 0)

    def uuid_of(self, replica: ReplicaId) -> bytes:
        """Of its folder; empty for members of the bootstrap."""
        return next((home.uuid for home in self.configuration.homes if home.replica == replica), b"")

    def at(self, node: NodeId) -> tuple[ReplicaId, ...]:
        """Members that live on that node."""
        return tuple(sorted(member for member in self.members if self.node_of(member) == node))

    @property
    def nodes(self) -> tuple[NodeId, ...]:
        """Of all members, each once."""
        return tuple(sorted({self.node_of(member) for member in self.members}))

    def voter_nodes(self) -> tuple[NodeId, ...]:
        return tuple(self.node_of(voter) for voter in self.configuration.voters)


@dataclass(frozen=True, slots=True)
class Survey:
    """The cluster as its nodes just reported it. `up`: nodes that answered. `silent`: groups without a replica that
    answered. `directories`: which version of the directory each node knows."""

    up: frozenset[NodeId]
    groups: Mapping[GroupId, ObservedGroup]
    silent: tuple[GroupId, ...] = ()
    directories: Mapping[NodeId, int] = field(default_factory=dict)
    memory: Mapping[NodeId, int] = field(default_factory=dict)
    """The bytes of memory that each node may use; 0 if it does not know."""
    zones: Mapping[NodeId, str] = field(default_factory=dict)
    replicas: Mapping[tuple[GroupId, NodeId], ReplicaId] = field(default_factory=dict)
    """The replicas that the nodes store, including former members."""
    older: frozenset[NodeId] = frozenset()
    """Nodes whose version cannot rebalance."""
    reserved: Mapping[GroupId, int] = field(default_factory=dict)
    """The bytes of memory that one replica of each group needs, according to the models' specs."""


@dataclass(frozen=True, slots=True)
class UnregisteredNode:
    """A server that answers at an address and may not belong to the cluster yet. `waiting`: it waits to be admitted."""

    node: NodeId
    node_uuid: bytes
    cluster: bytes
    address: str
    waiting: bool
    memory: int = 0


class NodeClient(Protocol):
    """How group 0's leader reaches nodes, within one of its terms. Every method but `survey` raises `Refusal` when the
    work was not done, or when that is unknown; all of them can be repeated."""

    async def survey(self, nodes: Iterable[NodeRecord], groups: Iterable[GroupId]) -> Survey: ...

    async def look(self, group: GroupId) -> ObservedGroup:
        """As its leader reports it now."""

    async def identify(self, address: str) -> UnregisteredNode: ...

    async def tell(self, node: NodeRecord, placement: Placement) -> None:
        """The directory; returns when the node holds it durably."""

    async def create(self, home: Home, group: GroupId, replica: ReplicaId, configuration: Configuration) -> None:
        """Have the replica made; returns when it is durable. One that is there already is fine."""

    async def delete(self, home: Home, group: GroupId, replica: ReplicaId) -> None:
        """Have the replica deleted for ever; one that is not there (any more) is fine."""

    async def change(
        self,
        observed: ObservedGroup,
        *,
        voters: tuple[ReplicaId, ...],
        learners: tuple[ReplicaId, ...],
        new: Home | None = None,
    ) -> None:
        """Change the members at the observed leader, if the observed configuration is still in force there. Returns
        when the final configuration is committed. NOT_READY: not now, for example because a learner lags behind."""

    async def transfer(self, observed: ObservedGroup, to: ReplicaId) -> None:
        """Returns when `to` leads."""

    async def pause(self, observed: ObservedGroup, cut: int) -> Mapping[ModelId, int]:
        """Have the group's leader take no more contributions. Returns the highest version of each model's blocks there,
        once nothing changes them any more."""

    async def resume(self, observed: ObservedGroup, cut: int) -> None:
        """Raises `Refusal` also if the group did not stand still since that pause."""
