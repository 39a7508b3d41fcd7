"""Plans how to move all replicas off one node (a drain).

All moves are recorded in one command, so the drain continues even if the client disconnects.
"""

from __future__ import annotations

from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import NodeId
from paramserver.server.catalogue.bootstrap import DATA_REPLICAS
from paramserver.server.catalogue.placement import planning
from paramserver.server.catalogue.placement.balance import Balance
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey
from paramserver.server.catalogue.placement.planning import PlacementPlan, nodes_of, standing
from paramserver.server.catalogue.placement.records import Placement, Reshape
from paramserver.server.catalogue.state import NodeState


def drain(placement: Placement, survey: Survey, number: NodeId) -> PlacementPlan:
    """Plan a move for every replica of the node. Raises `Refusal` if there are too few nodes or too little room."""
    node = planning.known_node(placement, number)
    planning.nothing_arrives(placement, number)
    hosts, layout = planning.hosts_of(placement, survey, (number,)), planning.layout_of(placement, survey)
    balance = Balance(hosts, layout, survey.reserved, survey.stored)
    staying = sum(not host.leaving for host in hosts.values())
    moves, regroups, steps, arithmetic = [], [], [], []
    final = dict(layout)
    for group, observed in planning.all_groups(survey):
        moving, voters = placement.move_of(group), layout[group]
        if moving is not None and moving.from_node == number:
            steps.append(f"group {group}: its replica is already moving to node {moving.to_node}")
            continue
        for replica in observed.at(number):
            planning.one_at_a_time(placement, group)
            arithmetic.append(planning.change_possible(observed, survey.up))
            best = balance.best_move(group, (number,))
            if len(voters) > DATA_REPLICAS and len(balance.targets) >= DATA_REPLICAS:
                kept = balance.shrunk(voters, leaving_first=True)
                # If the move would put too many voters in one zone, shrink the group to three voters instead. For
                # example, with voters in the zones (a, a, b, b, c), moving a voter from a to b would make the quorum
                # depend on zone b.
                crowds = best is not None and best[0] > 0 and not balance.crowding(kept) and survey.up >= set(kept)
                if number not in kept and (len(voters) > staying or crowds):
                    regroups.append(planning.regroup(observed, kept))
                    final[group] = kept
                    scarce = "nodes remain" if len(voters) > staying else "nodes remain in some zones"
                    steps.append(f"group {group}: too few {scarce}, so keep only its voters on {nodes_of(kept)}")
                    continue
            if best is None:
                free = [one for one in balance.targets if one not in voters]
                if free:
                    raise planning.no_room(survey, balance.used, balance.on_disk, group, free)
                raise _too_few_nodes(placement, survey, observed, number, len(balance.targets))
            crowding, _, target = best
            balance.count(group, number, target)
            final[group] = tuple(target if one == number else one for one in voters)
            moves.append(planning.wanted_move(observed, replica, number, node.node_uuid, target))
            steps.append(planning.swap_step(observed, replica, number, target))
            if crowding > balance.crowding(voters):
                steps.append(
                    f"warning: afterwards, the loss of {balance.describe_domain(target)} would stop group {group}"
                )
    drained = replace(node, state=NodeState.DRAINING)
    nodes = (drained,) if drained != node else ()
    if not moves and not nodes and not regroups:
        return PlacementPlan(steps=(*steps, f"nothing more: node {number} is draining and holds no other replica"))
    if not moves and not regroups:
        steps.append(f"record that node {number} receives no replicas; it holds none")
    reshape = Reshape(f"drain node {number}", nodes, tuple(moves))
    return PlacementPlan(reshape, (), tuple(steps), tuple(arithmetic), tuple(regroups), layout=final)


def _too_few_nodes(
    placement: Placement, survey: Survey, observed: ObservedGroup, leaving: NodeId, usable: int
) -> Refusal:
    replicas = f"{len(observed.members)} replica{'s' if len(observed.members) > 1 else ''}"
    down = sorted(
        node.node
        for node in placement.nodes.values()
        if node.node not in survey.up and node.node != leaving and node.state is not NodeState.REMOVED
    )
    absent = f" ({nodes_of(down)} not responding)" if down else ""
    last = "; it is the last voter" if len(observed.members) == 1 else ""
    return Refusal(
        Reason.QUORUM,
        f"{standing(observed, survey.up)}{last}; draining node {leaving} leaves "
        f"{usable} node{'s' if usable != 1 else ''} for {replicas}{absent}: add a node first",
        condition=Condition.NODE_SILENT if down else "",
        group=observed.group,
        hint="start a server with --join-cluster, or run paramserver node add N=host:port",
    )
