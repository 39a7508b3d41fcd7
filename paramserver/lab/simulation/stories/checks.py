"""Compares what a cluster reports and decides with the truth. `truth.py` checks for harm, and `people.py` for loss."""

from __future__ import annotations

from collections import Counter

from paramserver.consensus.core.interface import GroupId, Role
from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.server import Server
from paramserver.lab.simulation.stories.stage import Stage
from paramserver.lab.simulation.stories.truth import Cluster
from paramserver.lab.simulation.unattended.scenario import HEAL_AFTER_S
from paramserver.server.catalogue.placement.healing import Kind
from paramserver.server.catalogue.placement.records import HEALING
from paramserver.server.catalogue.state import NodeState
from paramserver.server.observe.health import OK, ClusterHealth, judge
from paramserver.server.observe.node_status import Answer, UnreachableNode, read_node
from paramserver.v1 import paramserver_pb2 as pb

EARLY_S = HEAL_AFTER_S - 1
"""A move is early if its node has failed for less than this. The rest of the delay allows for noticing a recovery."""
REPAIRS = tuple(HEALING + kind.value.partition("{")[0] for kind in (Kind.REPLACE, Kind.REBUILD))


class Checks:
    def __init__(self, stage: Stage) -> None:
        self._stage, self._truth = stage, stage.truth
        self._watched_s = 0.0
        self._failed_s: Counter[tuple[bytes, int]] = Counter()
        """For how many milliseconds each cluster's nodes have been anything but perfect."""
        self._next_move: Counter[bytes] = Counter()

    def watch(self) -> None:
        self._truth.watch()
        elapsed_ms, self._watched_s = round(1000 * (self._stage.now_s - self._watched_s)), self._stage.now_s
        for key, cluster in self._truth.clusters.items():
            sound = self._sound_nodes(key, cluster)
            self._failed_s.update({(key, node): elapsed_ms for node in cluster.placement.nodes if node not in sound})
            self._watch_moves(key, cluster)

    def _sound_nodes(self, key: bytes, cluster: Cluster) -> set[int]:
        servers = {
            server.config.node: server
            for volume, server in self._truth.servers(key).items()
            if volume.home and not volume.home.paused and server.is_ready and volume.uuid not in cluster.excluded
        }
        cut = {machine for link in self._stage.cuts for machine in link}
        recorded = {node.node: node.address for node in cluster.placement.nodes.values()}
        return {
            node
            for node, server in servers.items()
            if servers.keys() - {node} <= server.transport.connected
            and recorded.get(node) == server.config.address
            and self._stage.machine_at(server.config.address) not in cut
        }

    def _watch_moves(self, key: bytes, cluster: Cluster) -> None:
        for move in cluster.placement.moves.values():
            if move.move >= self._next_move[key] and move.why.startswith(REPAIRS):
                self._stage.counts["voters rebuilt" if move.from_node == move.to_node else "voters moved"] += 1
                source = cluster.placement.nodes[move.from_node]
                if source.state is NodeState.NO_LEADERS:
                    self._stage.counts["repairs that raced with a maintenance"] += 1
                if move.from_node != move.to_node and self._failed_s[key, move.from_node] < 1000 * EARLY_S:
                    raise Violated("no early move: healing moves a replica after a fault shorter than the delay")
        self._next_move[key] = cluster.placement.next_move

    # --- health

    def check_health(self) -> None:
        for key in self._truth.clusters:
            if self.health(key).level == OK:
                self._stage.counts["strict health passed"] += 1
                if missing := self.shortfall(key):
                    raise Violated(f"no false pass: health --strict passes, although {missing}")

    def health(self, key: bytes) -> ClusterHealth:
        """Return what `paramserver health` would report, if it knew the address of each node."""
        servers = [
            server for volume, server in self._truth.servers(key).items() if not (volume.home and volume.home.paused)
        ]
        nodes = self._truth.clusters[key].placement.nodes.values()
        answers: list[Answer] = []
        for node in (node for node in nodes if node.state is not NodeState.REMOVED):
            if server := next((one for one in servers if one.config.address == node.address), None):
                answers.append(read_node(server.parts.admin.status_now(pb.StatusRequest(brief=True))))
            else:
                answers.append(UnreachableNode(node.address, "down", node.node))
        return judge(answers, self._stage.groups, self._truth.clusters[key].placement.nodes)

    def leader(self, key: bytes, group: GroupId) -> Server | None:
        """Return the server that leads the group in the highest term."""
        handles = {server: server.runtime.groups.get(group) for server in self._truth.servers(key).values()}
        cores = {server: handle.status().core for server, handle in handles.items() if handle is not None}
        terms = {server: core.term for server, core in cores.items() if core is not None and core.role is Role.LEADER}
        return max(terms, key=terms.__getitem__, default=None)

    def shortfall(self, key: bytes) -> str:
        """Return why a group lacks a leader or a full set of running voters, or "" if none does."""
        running = {place for volume in self._truth.servers(key) for place in volume.replicas.items()}
        for group in self._stage.groups:
            if (leader := self.leader(key, group)) is None:
                return "a group has no leader"
            voters = leader.runtime.groups[group].configuration.voters
            if any((group, voter) not in running for voter in voters):
                return "a voter does not run"
            if len(voters) < self._truth.clusters[key].placement.replicas:
                return "a group has too few voters"
        return ""
