"""Tracks the location, membership and health of all replicas in a simulation.

No single node has this global view. The roster knows the node of every replica ever created, the configurations that
may still be active on some replica, and the replicas that may have lost acknowledged entries. A replica never moves to
another node.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence

from paramserver.consensus.core.configuration import members_of
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId, ReplicaId
from paramserver.consensus.simulation.quorums import minority_at_most


@dataclass(frozen=True, slots=True)
class GroupSpec:
    """A group, and the nodes of its replicas."""

    group: GroupId
    configuration: Configuration
    nodes: Mapping[ReplicaId, NodeId]

    def replica_on(self, node: NodeId) -> ReplicaId | None:
        return next((replica for replica, at in self.nodes.items() if at == node), None)


@dataclass(frozen=True, slots=True)
class _Placed:
    """A configuration with the index and term of its log entry. The term is 0 if it is unknown."""

    index: int
    term: int
    configuration: Configuration


class Roster:
    def __init__(self, specs: Sequence[GroupSpec]) -> None:
        self._homes: dict[tuple[GroupId, ReplicaId], NodeId] = {}
        self._hosted: dict[tuple[NodeId, GroupId], ReplicaId] = {}
        self._known = {spec.group: [_Placed(0, 0, spec.configuration)] for spec in specs}
        self.impaired: dict[tuple[GroupId, ReplicaId], str] = {}
        """The replicas that may have lost acknowledged entries, with the cause. A replica stays here until it recovers.
        """
        for spec in specs:
            for replica, node in spec.nodes.items():
                self.placed(spec.group, replica, node)

    @property
    def groups(self) -> list[GroupId]:
        return list(self._known)

    # --- where replicas live ----------------------------------------------------------------------------------------

    def placed(self, group: GroupId, replica: ReplicaId, node: NodeId) -> None:
        self._homes[group, replica] = node
        self._hosted[node, group] = replica

    def deleted(self, group: GroupId, replica: ReplicaId, node: NodeId) -> None:
        if self._hosted.get((node, group)) == replica:
            del self._hosted[node, group]

    def node_of(self, group: GroupId, replica: ReplicaId) -> NodeId:
        """Return the replica's node, or 0 if the replica was never created."""
        return self._homes.get((group, replica), 0)

    def hosted(self, node: NodeId, group: GroupId) -> ReplicaId:
        """Return the group's replica that the node stores or should store, or 0 if there is none."""
        return self._hosted.get((node, group), 0)

    def nodes_of(self, group: GroupId) -> list[NodeId]:
        """Return the nodes of the group's members."""
        return sorted({self.node_of(group, member) for member in members_of(self.latest(group))} - {0})

    # --- configurations ---------------------------------------------------------------------------------------------

    def configured(self, group: GroupId, index: int, term: int, configuration: Configuration, committed: int) -> None:
        """Record that some replica now uses the configuration in the entry at `index`. `committed` is the group's
        commit index.
        """
        known = [*self._known[group], _Placed(index, term, configuration)]
        settled = max((one.index for one in known if one.index <= committed), default=0)
        self._known[group] = [one for one in known if one.index >= settled]

    def overruled(self, group: GroupId, is_overruled: Callable[[int, int], bool]) -> None:
        """Drop the configurations that can no longer commit. `is_overruled(index, term)` identifies their entries."""
        known = self._known[group]
        if len(known) > 1:
            self._known[group] = [one for one in known if not one.term or not is_overruled(one.index, one.term)]

    def latest(self, group: GroupId) -> Configuration:
        return max(self._known[group], key=lambda one: one.index).configuration

    def relevant(self, group: GroupId) -> list[Configuration]:
        """Return the configurations that may still form quorums: the last committed one and all later ones."""
        return [one.configuration for one in self._known[group]]

    # --- damage -----------------------------------------------------------------------------------------------------

    def impair(self, node: NodeId, what: str) -> None:
        """Record that the node's disk lost durable data, which may affect any of its replicas.

        Deleted replicas are marked too. If a tombstone (deletion record) is lost, recovery finds the deleted replica
        again, but that replica cannot run.
        """
        for (group, replica), home in self._homes.items():
            if home == node:
                self.impaired[group, replica] = what

    def impaired_on(self, node: NodeId) -> bool:
        return any(self.node_of(group, replica) == node for group, replica in self.impaired)

    def may_damage(self, node: NodeId) -> bool:
        """Return whether every group would keep a quorum of intact replicas if this node's disk were corrupted too."""
        return all(
            minority_at_most(configuration, self._gone(group, configuration, {node}))
            for group in self.groups
            if self.hosted(node, group)
            for configuration in self.relevant(group)
        )

    def can_decide(self, nodes: Collection[NodeId]) -> bool:
        """Return whether the intact replicas on these nodes form a quorum of every group."""
        away = set(self._homes.values()) - set(nodes)
        return all(
            minority_at_most(configuration, self._gone(group, configuration, away))
            for group in self.groups
            for configuration in self.relevant(group)
        )

    def _gone(self, group: GroupId, configuration: Configuration, nodes: Collection[NodeId]) -> list[ReplicaId]:
        return [
            member
            for member in members_of(configuration)
            if (group, member) in self.impaired or self.node_of(group, member) in nodes
        ]
