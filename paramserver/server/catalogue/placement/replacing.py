"""Plans the replacement of a node by another node, or by the same node with a new data directory (I5 moves-end).

The actions follow from what is still missing, so a replacement can be repeated at any moment. The functions are pure.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.server.catalogue.placement import planning
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.planning import Actions
from paramserver.server.catalogue.placement.records import Move, Placement, Reshape
from paramserver.server.catalogue.state import NodeRecord, NodeState


def replace_node(placement: Placement, survey: Survey, old: NodeId, new: NodeRecord) -> Actions:
    """Plan to replace node `old`. `new` is either another node, or the same node with a new data directory."""
    obsolete = [move for move in placement.moves.values() if _is_obsolete(move, survey, old, new)]
    actions = _decide(*_after_cancelling(placement, survey, obsolete), old, new)
    cancelling = tuple(f"group {move.group}: cancel its earlier move to node {move.to_node}" for move in obsolete)
    return replace(actions, steps=cancelling + actions.steps, obsolete=tuple(move.move for move in obsolete))


def _is_obsolete(move: Move, survey: Survey, old: NodeId, new: NodeRecord) -> bool:
    """Return whether the move is in the replacement's way, and is not worth waiting for."""
    if move.to_node == new.node:
        return move.cancelled or move.to_uuid != new.node_uuid
    if move.is_healing and old != new.node and old in (move.from_node, move.to_node):
        return True
    return old in (move.from_node, move.to_node) and (move.cancelled or move.to_node not in survey.up)


def _after_cancelling(placement: Placement, survey: Survey, moves: Sequence[Move]) -> tuple[Placement, Survey]:
    """Predict the cluster without these moves and their learners."""
    groups = dict(survey.groups)
    for move in moves:
        if (observed := groups.get(move.group)) is not None:
            learners = tuple(one for one in observed.configuration.learners if one != move.replica)
            groups[move.group] = replace(observed, configuration=replace(observed.configuration, learners=learners))
    others = {number: move for number, move in placement.moves.items() if move not in moves}
    return replace(placement, moves=others), replace(survey, groups=groups)


def _decide(placement: Placement, survey: Survey, old: NodeId, new: NodeRecord) -> Actions:
    leaving, recorded = planning.known_node(placement, old), placement.nodes.get(new.node)
    is_admitted = recorded is not None and recorded.node_uuid == new.node_uuid
    retires = old != new.node and leaving.state is not NodeState.REMOVED
    if retires:
        if is_admitted:
            _check_target(placement.nodes[new.node], survey)
        planning.nothing_arrives(placement, old)
    lost = _lost_voters(placement, survey, new) if is_admitted else survey.voters_on(new.node)
    up = survey.up - {new.node}
    moves, steps, arithmetic = [], [], []
    for group, observed in planning.all_groups(survey):
        if retires and observed.at(old):
            source, replica = leaving, observed.at(old)[0]
        elif recorded is not None and group in lost:
            source, replica = recorded, lost[group]
        else:
            continue
        moving = placement.move_of(group)
        if moving is not None and moving.from_node == source.node and new.node in (moving.to_node, source.node):
            steps.append(f"group {group}: its replica is already moving to node {moving.to_node}")
            continue
        if source.node != new.node and observed.at(new.node):
            raise Refusal(
                Reason.CONFLICT,
                f"node {new.node} already holds a replica of group {group} ({planning.standing(observed, survey.up)})",
                group=group,
                hint=f"replace node {old} with a new node, or drain it: paramserver node drain {old}",
            )
        planning.one_at_a_time(placement, group)
        arithmetic.append(planning.change_possible(observed, up))
        moves.append(planning.wanted_move(observed, replica, source.node, source.node_uuid, new.node))
        steps.append(planning.swap_step(observed, replica, source.node, new.node))
        steps += planning.crowding_warning(placement, survey, observed, source.node, new.node)
    planning.check_room(placement, survey, new.node, [one.group for one in moves])

    nodes = []
    target = _record_of(new, recorded, receives=bool(moves))
    if not is_admitted or (moves and target != recorded):
        nodes.append(target)
        steps.insert(0, f"record node {new.node} at {new.address}, data directory {new.node_uuid.hex()}")
    if retires:
        if not leaving.then_remove:  # Otherwise it may be removed at any moment, and must not be recorded again.
            nodes.append(replace(leaving, state=NodeState.DRAINING, then_remove=True, expires=False))
        steps.append(f"remove node {old}")
    if not nodes and not moves:
        nothing = f"nothing: node {new.node} is already registered with its current data directory"
        return Actions(steps=tuple(steps) or (nothing,), arithmetic=planning.unchanged(survey))
    why = f"replace node {old} by node {new.node}" if new.node != old else f"replace the data directory of node {old}"
    return Actions(Reshape(why, tuple(nodes), tuple(moves)), (), tuple(steps), tuple(arithmetic))


def _lost_voters(placement: Placement, survey: Survey, node: NodeRecord) -> dict[GroupId, ReplicaId]:
    """Return the voters that an admitted node does not hold. Raises a retryable `Refusal` while that is unknown."""
    lost = survey.lost_voters(node)
    if node.node in survey.up - survey.starting:
        return lost
    for group, voter in survey.voters_on(node.node).items():
        moving = placement.move_of(group)
        if moving is not None and moving.from_node == moving.to_node == node.node:
            lost[group] = voter
        elif not survey.groups[group].uuid_of(voter):
            raise Refusal(Reason.NOT_READY, f"node {node.node} has not reported its replicas yet")
    return lost


def _check_target(target: NodeRecord, survey: Survey) -> None:
    if target.state not in (NodeState.ACTIVE, NodeState.NO_LEADERS):
        raise Refusal(Reason.CONFLICT, f"node {target.node} is {target.state.name.lower()} and cannot receive replicas")
    if target.node not in survey.up:
        raise Refusal(
            Reason.QUORUM,
            f"node {target.node} does not respond",
            condition=Condition.NODE_SILENT,
            hint="start it first",
        )


def _record_of(new: NodeRecord, recorded: NodeRecord | None, *, receives: bool) -> NodeRecord:
    """Return the target's record. A node keeps its state, unless that would keep it from receiving its replicas."""
    if recorded is None or recorded.state is NodeState.REMOVED or (receives and recorded.state is NodeState.DRAINING):
        return NodeRecord(new.node, new.address, new.node_uuid)
    return replace(recorded, address=new.address, node_uuid=new.node_uuid)
