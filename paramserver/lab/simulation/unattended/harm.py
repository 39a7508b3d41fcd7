"""Watches for what healing and admission must never do, whatever the faults are (I6 healing, I8 one-founding)."""

from __future__ import annotations

from paramserver.consensus.core.configuration import node_of
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.server import Server
from paramserver.lab.simulation.unattended.oracle import Conditions, holds_model
from paramserver.lab.simulation.unattended.world import World
from paramserver.server.catalogue.placement.records import Move, Placement
from paramserver.server.catalogue.state import NodeRecord, NodeState

COPIES_MAX = 4
SURVEY_AGE_S = 2.5
"""How long healing may still take a group for empty after it has received a model."""


class Harm:
    def __init__(self, world: World, conditions: Conditions) -> None:
        self._world = world
        self._conditions = conditions
        self._members: dict[NodeId, NodeRecord] = {}
        self._next_move = 1
        self._first_leaders: dict[int, Server] = {}
        """For each move, the first server that was seen to lead its group."""
        self._empty_s: dict[GroupId, float] = {}
        """When each group was last seen without a part of a model."""
        self.may_found_again = False
        """Whether the cluster is cut off from its empty founders, which then cannot know that it exists."""

    def watch(self) -> None:
        self._watch_impostors()
        if (placement := self._world.placement()) is None:
            return
        self._watch_models()
        for move in placement.moves.values():
            if move.move >= self._next_move and move.is_healing:
                self._watch_new_move(move)
        self._next_move = max(self._next_move, placement.next_move)
        copying = [move for move in placement.moves.values() if move.is_healing and self._has_kept_leader(move)]
        if len(copying) > COPIES_MAX:
            raise Violated(f"healing copies {len(copying)} replicas at once")
        self._watch_nodes(placement)

    def _has_kept_leader(self, move: Move) -> bool:
        """While a group has no leader, healing gives its turn to another group. Its move continues afterwards."""
        leader = self._world.leader(move.group)
        return leader is not None and self._first_leaders.setdefault(move.move, leader) is leader

    def _watch_impostors(self) -> None:
        for machine in self._world.nodes.values():
            if machine.server is not None and self._world.is_impostor(machine.server):
                if not self.may_found_again:
                    raise Violated(f"the empty server on machine {machine.node} founded a second cluster")
                if machine.server.parts.catalogue.next_model > 1:
                    raise Violated("a second cluster served a worker of the first")

    def _watch_models(self) -> None:
        self._empty_s |= {
            group: self._world.now_s for group in self._world.groups if not holds_model(self._world, group)
        }

    def _watch_new_move(self, move: Move) -> None:
        counts = self._world.counts
        counts[
            "voters added" if not move.old else "voters rebuilt" if move.from_node == move.to_node else "voters moved"
        ] += 1
        if protected := {move.from_node, move.to_node} & self._conditions.in_maintenance.keys():
            raise Violated(
                f"healing moves a replica of group {move.group} from or to node {min(protected)}, which is in "
                "maintenance"
            )
        small = [server.config.node for machine, server in self._world.servers().items() if machine.memory]
        if move.to_node in small and self._world.now_s - self._empty_s.get(move.group, 0) > SURVEY_AGE_S:
            raise Violated(f"healing moves a replica of group {move.group} to node {move.to_node}, which has no room")

    def _watch_nodes(self, placement: Placement) -> None:
        members = {number: node for number, node in placement.nodes.items() if node.state is not NodeState.REMOVED}
        for number, before in self._members.items():
            if number in members and members[number].node_uuid == before.node_uuid:
                continue
            if number in self._conditions.in_maintenance:
                raise Violated(f"healing excluded the data directory of node {number}, which is in maintenance")
            if number not in members and not before.expires:
                raise Violated(f"healing removed node {number}, which did not join automatically")
            if number not in members and self._is_member(number):
                raise Violated(f"healing removed node {number}, which still has a replica")
            self._world.counts["directories replaced" if number in members else "nodes expired"] += 1
        self._members = members

    def _is_member(self, node: NodeId) -> bool:
        configurations = filter(None, map(self._world.configuration, self._world.groups))
        return any((node_of(one, voter) or voter) == node for one in configurations for voter in one.voters)
