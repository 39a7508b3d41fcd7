"""Turns an operator's request into a plan (steps, moves, transfers, the arithmetic of quorums), or says why it can't.

Pure functions of group 0's record and of a survey made just now. Invariants: no plan takes a group's quorum away, or
asks a group for a change that its live voters can't commit; a refusal says how many voters there are, how many are
needed, and what to do. Apply, and each group's own leader, check again what must hold for good. Must not know: how
plans are carried out.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import replace

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey, UnregisteredNode
from paramserver.server.catalogue.placement.records import Placement, Reshape, WantedMove
from paramserver.server.catalogue.state import Node, NodeState
from paramserver.wire.errors import Reason, Refusal

LINES_SHOWN = 2
"""Groups whose arithmetic a refusal shows; those that would lose their quorum come first."""


@dataclass(frozen=True, slots=True)
class Transfer:
    group: GroupId
    to: ReplicaId
    to_node: NodeId


@dataclass(frozen=True, slots=True)
class Plan:
    """`reshape` None: nothing is recorded. `steps` and `arithmetic` are for people."""

    reshape: Reshape | None = None
    transfers: tuple[Transfer, ...] = ()
    steps: tuple[str, ...] = ()
    arithmetic: tuple[str, ...] = ()


# --- arithmetic


def quorum(voters: int) -> int:
    return voters // 2 + 1


def listed(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, numbers)) or "none"


def nodes_of(numbers: Sequence[int]) -> str:
    return f"node{'s' if len(numbers) != 1 else ''} {listed(numbers)}"


def standing(observed: ObservedGroup, up: Collection[NodeId]) -> str:
    """The state of a group's quorum: "group 2 has 3 voters on nodes 1, 2, 3 and needs 2 of them; up: 1, 2"."""
    nodes = observed.voter_nodes()
    count = len(nodes)
    voters = f"{count} voter{'s' if count != 1 else ''} on {nodes_of(nodes)}"
    return f"group {observed.group} has {voters} and needs {quorum(count)}; up: {listed(n for n in nodes if n in up)}"


def change_possible(observed: ObservedGroup, up: Collection[NodeId]) -> str:
    """The arithmetic line for a change of that group's members. Raises where its live voters can't commit one."""
    nodes = observed.voter_nodes()
    alive = [node for node in nodes if node in up]
    if len(alive) < quorum(len(nodes)):
        raise Refusal(
            Reason.QUORUM,
            f"{standing(observed, up)}: {len(alive)} of {len(nodes)} cannot commit a change of members",
            group=observed.group,
            hint=f"restart {nodes_of([node for node in nodes if node not in up])} first",
        )
    return standing(observed, up)


# --- nodes


def add(placement: Placement, survey: Survey, newcomer: UnregisteredNode, address: str) -> Plan:
    node = Node(newcomer.node, address, newcomer.node_uuid)
    known = placement.nodes.get(node.node)
    if known is not None and known.state is not NodeState.REMOVED and known.node_uuid != node.node_uuid:
        raise Refusal(
            Reason.CONFLICT,
            f"node {node.node} is registered with data directory {known.node_uuid.hex()}, but now has "
            f"{node.node_uuid.hex()}: its disk was wiped or replaced",
            hint=f"paramserver node replace {node.node} {node.node}={address}",
        )
    if known is not None and known.state is not NodeState.REMOVED:
        node = replace(known, address=address)
        if node == known:
            return Plan(steps=(f"nothing: node {node.node} at {address} is already in the cluster",))
    steps = [
        f"record node {node.node} at {address}, data directory {node.node_uuid.hex()}, in group 0",
        f"notify {nodes_of(sorted(survey.up | {node.node}))}",
    ]
    return Plan(Reshape(f"add node {node.node}", (node,)), (), tuple(steps), _unchanged(survey))


def remove(placement: Placement, survey: Survey, number: NodeId) -> Plan:
    node = _known(placement, number)
    held = {group: observed for group, observed in _all(survey) if observed.at(number)}
    if held:
        lines = sorted((_without(observed, number, survey.up) for observed in held.values()), reverse=True)
        shown = "; ".join(line for _, line in lines[:LINES_SHOWN])
        raise Refusal(
            Reason.QUORUM,
            f"node {number} holds replicas of group{'s' if len(held) > 1 else ''} {listed(held)}: {shown}",
            hint=f"move them first with paramserver node drain {number} or paramserver node replace {number} NEW",
        )
    if node.state is NodeState.REMOVED:
        return Plan(steps=(f"nothing: node {number} was already removed",))
    gone = replace(node, state=NodeState.REMOVED, then_remove=False)
    steps = (
        f"record in group 0 that data directory {node.node_uuid.hex()} of node {number} is permanently excluded",
        f"notify {nodes_of(sorted(survey.up))}",
    )
    return Plan(Reshape(f"remove node {number}", (gone,)), (), steps, _unchanged(survey))


def replace_node(placement: Placement, survey: Survey, old: NodeId, new: Node) -> Plan:
    """`new`: another node, or the same number with another folder."""
    leaving = _known(placement, old)
    nodes: list[Node] = []
    if new.node == old:
        if new.node_uuid == leaving.node_uuid:
            return _replaced_already(placement, survey, old)
        nodes = [new]
        up = survey.up - {old}
    else:
        target = placement.nodes.get(new.node)
        if target is None or target.node_uuid != new.node_uuid:
            nodes = [new]
        elif target.state not in (NodeState.ACTIVE, NodeState.NO_LEADERS):
            raise Refusal(
                Reason.CONFLICT, f"node {new.node} is {target.state.name.lower()} and cannot receive replicas"
            )
        elif new.node not in survey.up:
            raise Refusal(Reason.QUORUM, f"node {new.node} does not respond", hint="start it first")
        _nothing_arrives(placement, old)
        nodes.append(replace(leaving, state=NodeState.DRAINING, then_remove=True))
        up = survey.up
    moves, steps, arithmetic = [], [], []
    for group, observed in _all(survey):
        moving = placement.move_of(group)
        if moving is not None and (moving.from_node, moving.to_node) == (old, new.node):
            steps.append(f"group {group}: its replica is already moving to node {new.node}")
            continue
        for replica in observed.at(old):
            if new.node != old and observed.at(new.node):
                raise Refusal(
                    Reason.CONFLICT,
                    f"node {new.node} already holds a replica of group {group} ({standing(observed, up)})",
                    group=group,
                    hint=f"replace node {old} with a new node, or drain it: paramserver node drain {old}",
                )
            _one_at_a_time(placement, group)
            arithmetic.append(change_possible(observed, up))
            moves.append(_move(observed, replica, old, leaving.node_uuid, new.node))
            steps.append(_swap_step(observed, replica, old, new.node))
    first = [f"record node {new.node} at {new.address}, data directory {new.node_uuid.hex()}"] if new in nodes else []
    last = [f"remove node {old}"] if new.node != old else []
    why = f"replace node {old} by node {new.node}" if new.node != old else f"replace the data directory of node {old}"
    plan = Reshape(why, tuple(nodes), tuple(moves))
    return Plan(plan, (), (*first, *steps, *last), tuple(arithmetic))


def drain(placement: Placement, survey: Survey, number: NodeId) -> Plan:
    """A place for every replica of the node, or a refusal with the arithmetic."""
    node = _known(placement, number)
    _nothing_arrives(placement, number)
    load = _load(placement, survey)
    moves, steps, arithmetic = [], [], []
    for group, observed in _all(survey):
        moving = placement.move_of(group)
        if moving is not None and moving.from_node == number:
            steps.append(f"group {group}: its replica is already moving to node {moving.to_node}")
            continue
        for replica in observed.at(number):
            _one_at_a_time(placement, group)
            arithmetic.append(change_possible(observed, survey.up))
            target = _place(placement, survey, observed, number, load)
            load[target] += 1
            moves.append(_move(observed, replica, number, node.node_uuid, target))
            steps.append(_swap_step(observed, replica, number, target))
    drained = replace(node, state=NodeState.DRAINING)
    nodes = (drained,) if drained != node else ()
    if not moves and not nodes:
        return Plan(steps=(*steps, f"nothing more: node {number} is draining and holds no other replica"))
    if not moves:
        steps.append(f"record that node {number} receives no replicas; it holds none")
    return Plan(Reshape(f"drain node {number}", nodes, tuple(moves)), (), tuple(steps), tuple(arithmetic))


def drain_leaders(placement: Placement, survey: Survey, number: NodeId) -> Plan:
    """Others lead what the node leads; its replicas stay."""
    node = _known(placement, number)
    leads = Counter(observed.leader_node for observed in survey.groups.values())
    transfers, steps, arithmetic = [], [], []
    for group, observed in sorted(survey.groups.items()):
        if observed.leader_node != number:
            continue
        arithmetic.append(standing(observed, survey.up))
        others = [
            voter
            for voter in observed.configuration.voters
            if observed.node_of(voter) != number
            and observed.node_of(voter) in survey.up
            and _state(placement, observed.node_of(voter)) is NodeState.ACTIVE
        ]
        if not others:
            raise Refusal(
                Reason.QUORUM,
                f"{standing(observed, survey.up)}: only node {number} can lead it",
                group=group,
                hint="start or add a node first",
            )
        best = min(others, key=lambda voter: (leads[observed.node_of(voter)], voter))
        leads[observed.node_of(best)] += 1
        transfers.append(Transfer(group, best, observed.node_of(best)))
        steps.append(f"group {group}: node {number} transfers leadership to node {observed.node_of(best)}")
    quiet = replace(node, state=NodeState.NO_LEADERS) if node.state is NodeState.ACTIVE else node
    reshape = Reshape(f"no leaders on node {number}", (quiet,)) if quiet != node else None
    if reshape is not None:
        steps.insert(0, f"record that node {number} must not lead any group")
    steps = steps or [f"nothing: node {number} leads no group"]
    return Plan(reshape, tuple(transfers), tuple(steps), tuple(arithmetic))


def undo_drain(placement: Placement, survey: Survey, number: NodeId) -> Plan:
    node = _known(placement, number)
    active = replace(node, state=NodeState.ACTIVE, then_remove=False)
    cancel = tuple(move.group for move in placement.moves.values() if move.from_node == number and not move.cancelled)
    if active == node and not cancel:
        return Plan(steps=(f"nothing: node {number} is active",))
    steps = [f"group {group}: cancel its move" for group in cancel]
    steps.append(f"record that node {number} may hold replicas and lead again")
    return Plan(Reshape(f"node {number} is active again", (active,), (), cancel), (), tuple(steps), _unchanged(survey))


# --- groups


def move(placement: Placement, survey: Survey, group: GroupId, from_node: NodeId, to_node: NodeId) -> Plan:
    observed = _observed(survey, group)
    source, target = _known(placement, from_node), _known(placement, to_node)
    held = observed.at(from_node)
    if not held:
        raise Refusal(
            Reason.NOT_FOUND,
            f"node {from_node} holds no replica of group {group}; it is on {nodes_of(observed.nodes)}",
            field="from",
            group=group,
        )
    if observed.at(to_node):
        raise Refusal(
            Reason.CONFLICT,
            f"node {to_node} already holds a replica of group {group}; the group is on {nodes_of(observed.nodes)}",
            group=group,
            hint="choose another node: two replicas on one node would fail together",
        )
    if target.state in (NodeState.DRAINING, NodeState.REMOVED):
        raise Refusal(Reason.CONFLICT, f"node {to_node} is {target.state.name.lower()} and cannot receive replicas")
    if to_node not in survey.up:
        raise Refusal(
            Reason.QUORUM,
            f"node {to_node} does not respond: a voter there would count toward the quorum but could not vote "
            f"({standing(observed, survey.up)})",
            group=group,
            hint="start it first",
        )
    _one_at_a_time(placement, group)
    arithmetic = change_possible(observed, survey.up)
    wanted = _move(observed, held[0], from_node, source.node_uuid, to_node)
    return Plan(
        Reshape(f"move group {group} from node {from_node} to node {to_node}", (), (wanted,)),
        (),
        (_swap_step(observed, held[0], from_node, to_node),),
        (arithmetic,),
    )


def cancel(placement: Placement, survey: Survey, group: GroupId) -> Plan:
    moving = placement.move_of(group)
    if moving is None:
        raise Refusal(Reason.NOT_FOUND, f"no replica of group {group} is being moved", field="group")
    step = (
        f"group {group}: cancel the move to node {moving.to_node}, unless its replica {moving.replica} is already a "
        "voter"
    )
    return Plan(Reshape(f"cancel the move of group {group}", cancel=(group,)), (), (step,), _unchanged(survey))


def transfer(placement: Placement, survey: Survey, group: GroupId, to_node: NodeId) -> Plan:
    observed = _observed(survey, group)
    _known(placement, to_node)
    voters = [voter for voter in observed.configuration.voters if observed.node_of(voter) == to_node]
    if not voters:
        what = "a learner" if observed.at(to_node) else "no replica"
        raise Refusal(
            Reason.QUORUM,
            f"node {to_node} holds {what} of group {group}, and only voters lead: {standing(observed, survey.up)}",
            group=group,
        )
    if to_node not in survey.up:
        raise Refusal(
            Reason.QUORUM,
            f"node {to_node} does not respond: {standing(observed, survey.up)}, and only one of those can lead",
            group=group,
            hint="start it first, or choose a node that is up",
        )
    if observed.leader_node == to_node:
        return Plan(steps=(f"nothing: node {to_node} leads group {group} in term {observed.term}",))
    step = f"group {group}: {_leader(observed)} transfers leadership to node {to_node}"
    return Plan(None, (Transfer(group, voters[0], to_node),), (step,), (standing(observed, survey.up),))


# --- parts


def _known(placement: Placement, number: NodeId) -> Node:
    node = placement.nodes.get(number)
    if node is None:
        raise Refusal(
            Reason.NOT_FOUND,
            f"node {number} does not exist; known nodes: {listed(sorted(placement.nodes))}",
            field="node",
            received=str(number),
        )
    return node


def _all(survey: Survey) -> list[tuple[GroupId, ObservedGroup]]:
    """Every group there is. Raises where one can't be judged."""
    if survey.silent:
        raise Refusal(
            Reason.QUORUM,
            f"no replica of group{'s' if len(survey.silent) > 1 else ''} {listed(survey.silent)} responds, so it is "
            "unknown whether this change would lose data",
            hint="paramserver status shows which nodes are down; start them first",
        )
    return sorted(survey.groups.items())


def _one_at_a_time(placement: Placement, group: GroupId) -> None:
    """Apply refuses it as well; a dry run should say so too."""
    moving = placement.move_of(group)
    if moving is not None:
        raise Refusal(
            Reason.CONFLICT,
            f"a replica of group {group} is already being moved, to node {moving.to_node}; a group has one move at a "
            "time",
            group=group,
            hint=f"wait for it (paramserver group list), or run paramserver group cancel {group}",
        )


def _nothing_arrives(placement: Placement, number: NodeId) -> None:
    """A node that is to be emptied: what is on its way there would stay."""
    for move in placement.moves.values():
        if move.to_node == number and not move.cancelled:
            _one_at_a_time(placement, move.group)


def _without(observed: ObservedGroup, number: NodeId, up: Collection[NodeId]) -> tuple[bool, str]:
    """(whether the quorum goes, the arithmetic) if the node's replica were simply gone."""
    left = [node for node in observed.voter_nodes() if node != number]
    alive = [node for node in left if node in up]
    if not left:
        return True, f"{standing(observed, up)}; node {number} is its last voter"
    needed = quorum(len(observed.voter_nodes()))
    line = f"{standing(observed, up)}; without node {number} that leaves {len(alive)}"
    return len(alive) < needed, line


def _observed(survey: Survey, group: GroupId) -> ObservedGroup:
    observed = survey.groups.get(group)
    if observed is None:
        raise Refusal(
            Reason.NOT_FOUND,
            f"group {group} does not exist, or none of its replicas responds; known groups: "
            f"{listed(sorted(survey.groups))}",
            field="group",
            received=str(group),
        )
    return observed


def _state(placement: Placement, number: NodeId) -> NodeState:
    node = placement.nodes.get(number)
    return NodeState.ACTIVE if node is None else node.state


def _move(observed: ObservedGroup, old: ReplicaId, from_node: NodeId, from_uuid: bytes, to_node: NodeId) -> WantedMove:
    return WantedMove(observed.group, to_node, old, from_node, from_uuid, observed.next_replica)


def _swap_step(observed: ObservedGroup, replica: ReplicaId, from_node: NodeId, to_node: NodeId) -> str:
    return (
        f"group {observed.group}: add a learner on node {to_node}; once it has caught up, make it a voter in place "
        f"of replica {replica} on node {from_node}; then delete that replica"
    )


def _leader(observed: ObservedGroup) -> str:
    return f"node {observed.leader_node}" if observed.leader_node else "the current leader"


def _unchanged(survey: Survey) -> tuple[str, ...]:
    """Nothing about quorums changes: say how they stand."""
    return tuple(standing(observed, survey.up) for _, observed in sorted(survey.groups.items()))


def _load(placement: Placement, survey: Survey) -> Counter[NodeId]:
    """Replicas a node, those on their way included."""
    load: Counter[NodeId] = Counter()
    for observed in survey.groups.values():
        load.update(observed.nodes)
    load.update(one.to_node for one in placement.moves.values())
    return load


def _place(
    placement: Placement, survey: Survey, observed: ObservedGroup, leaving: NodeId, load: Counter[NodeId]
) -> NodeId:
    """The least loaded live node without a replica of the group."""
    held = set(observed.nodes)
    possible = [
        node.node
        for node in placement.nodes.values()
        if node.node in survey.up
        and node.node not in held
        and node.node != leaving
        and node.state in (NodeState.ACTIVE, NodeState.NO_LEADERS)
    ]
    if possible:
        return min(possible, key=lambda node: (load[node], node))
    usable = sorted(
        node.node
        for node in placement.nodes.values()
        if node.node in survey.up and node.node != leaving and node.state in (NodeState.ACTIVE, NodeState.NO_LEADERS)
    )
    replicas = f"{len(observed.members)} replica{'s' if len(observed.members) > 1 else ''}"
    down = sorted(
        node.node
        for node in placement.nodes.values()
        if node.node not in survey.up and node.node != leaving and node.state is not NodeState.REMOVED
    )
    absent = f" ({nodes_of(down)} not responding)" if down else ""
    last = "; it is the last voter" if len(observed.members) == 1 else ""
    raise Refusal(
        Reason.QUORUM,
        f"{standing(observed, survey.up)}{last}; draining node {leaving} leaves "
        f"{len(usable)} node{'s' if len(usable) != 1 else ''} for {replicas}{absent}: add a node first",
        group=observed.group,
        hint="run paramserver node add N=host:port",
    )


def _replaced_already(placement: Placement, survey: Survey, number: NodeId) -> Plan:
    """Asked again: what still has to move does so already."""
    moving = [one.group for one in placement.moves.values() if one.from_node == one.to_node == number]
    if moving:
        return Plan(steps=tuple(f"group {group}: its replica is already being replaced" for group in moving))
    return Plan(
        steps=(f"nothing: node {number} is already registered with its current data directory",),
        arithmetic=_unchanged(survey),
    )
