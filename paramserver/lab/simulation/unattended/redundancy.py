"""Measures redundancy from the replicas that really run, and checks that healing does no harm (I6 cautious-healing)."""

from __future__ import annotations

from collections.abc import Collection

from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.simulation.schedule import MS
from paramserver.lab.simulation.unattended.scenario import ELECTION_TIMEOUT_MS
from paramserver.lab.simulation.unattended.servers import WipeableLoad
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, DATA_REPLICAS
from paramserver.server.catalogue.state import NodeState

UNNOTICED_US = 2 * ELECTION_TIMEOUT_MS * MS
"""For this long, a leader may not know that a node has stopped or started."""


class Redundancy:
    def __init__(self, load: WipeableLoad) -> None:
        self._load, self._cluster = load, load.cluster
        self._voters = {spec.group: spec.configuration.voters for spec in load.groups}
        self._changed_us: dict[NodeId, int] = {}

    @property
    def running(self) -> list[NodeId]:
        return [node for node, host in self._cluster.nodes.items() if host.running]

    def is_full(self) -> bool:
        """Return whether all running nodes are admitted, and every group survives the loss of any of them."""
        load, placement = self._load, self._load.placement
        admitted = all(
            node in placement.nodes and placement.nodes[node].node_uuid == load.data_directories[node].uuid
            for node in self.running
        )
        return admitted and not placement.moves and all(map(self._is_restored, self._voters))

    def _is_restored(self, group: GroupId) -> bool:
        live = self._load.live_voters(group)
        if self._load.is_complete(group):
            return len(live) >= DATA_REPLICAS
        # Without a spare, the metadata group keeps a dead voter as long as it survives a further loss.
        return group == CATALOGUE_GROUP and len(live) == len(self.running) > DATA_REPLICAS

    def strays(self) -> list[tuple[NodeId, GroupId]]:
        """Return the replicas that run but are no voters."""
        replicas = ((node, group) for node, host in self._cluster.nodes.items() for group in host.handles)
        return [(node, group) for node, group in replicas if node not in self._load.live_voters(group)]

    def survives_loss_of(self, node: NodeId) -> bool:
        """Return whether every configuration that may be in force keeps a majority without the node."""
        return all(
            self._margin(group, voters, without=node) >= 0
            for group in self._voters
            for configuration in self._cluster.roster.relevant(group)
            for voters in (configuration.voters, configuration.outgoing)
            if voters
        )

    def _margin(self, group: GroupId, voters: Collection[ReplicaId], without: NodeId = 0) -> int:
        """Return how many more of these voters may fail."""
        live = [one for one in voters if self._runs(group, one) and self._cluster.roster.node_of(group, one) != without]
        return len(live) - (len(voters) // 2 + 1)

    def _runs(self, group: GroupId, replica: ReplicaId) -> bool:
        handle = self._cluster.nodes[self._cluster.roster.node_of(group, replica)].handles.get(group)
        return handle is not None and handle.replica == replica

    def note_change(self, node: NodeId) -> None:
        """Record that the node has just stopped or started."""
        self._changed_us[node] = self._cluster.scheduler.now_us

    def check(self) -> None:
        """Raise `Violated` if healing has done harm since the last call."""
        if self.running:
            self._check_nodes()
        for group, before in self._voters.items():
            if (voters := self._cluster.roster.latest(group).voters) != before:
                self._check_change(group, before, voters)
                self._voters[group] = voters

    def _check_nodes(self) -> None:
        load, nodes = self._load, self._load.placement.nodes
        for number, node in nodes.items():
            if node.state is not NodeState.ACTIVE:
                raise Violated(f"healing made node {number} {node.state.name}")
            directory = load.data_directories.get(number)
            if directory and not self._cluster.nodes[number].wipes and node.node_uuid != directory.uuid:
                raise Violated(f"healing abandoned the intact data directory of node {number}")

    def _check_change(self, group: GroupId, before: Collection[ReplicaId], voters: Collection[ReplicaId]) -> None:
        cluster = self._cluster
        cluster.counts["voters dropped" if len(voters) < len(before) else "voters replaced"] += 1
        nodes = [cluster.roster.node_of(group, one) for one in set(before) ^ set(voters)]
        if any(cluster.scheduler.now_us - self._changed_us.get(node, 0) < UNNOTICED_US for node in nodes):
            return
        if self._margin(group, voters) < self._margin(group, before):
            raise Violated(f"healing lowered the redundancy of group {group}: its voters {before} became {voters}")

    def check_deletion(self, node: NodeId, group: GroupId, replica: ReplicaId) -> None:
        latest = self._cluster.roster.latest(group)
        if replica in (*latest.voters, *latest.outgoing):
            raise Violated(f"healing deleted replica {replica} of group {group} on node {node}, which is a voter")
