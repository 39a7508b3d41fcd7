"""Turns an operator's request to change nodes or replicas into actions, or rejects it with an explanation.

The functions are pure. Their inputs are the recorded placement of replicas and a survey, which holds the nodes' current
status. Actions never cost a Raft group its quorum, and never contain a change that the group's live voters cannot
commit. A rejection states how many voters the group has, how many it needs, and what to do. The survey may be out of
date, so the state machine and each group's leader repeat the checks that safety depends on.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import field, replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId, ReplicaId
from paramserver.consensus.runtime.policies.disk_budget import volume_bytes_min
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES, gigabytes
from paramserver.server.catalogue.placement.balance import UNLIMITED, Balance, Layout, NodeCapacity, Voters
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey, UnregisteredNode
from paramserver.server.catalogue.placement.records import Leftover, Move, Placement, Reshape, WantedMove
from paramserver.server.catalogue.state import NodeRecord, NodeState

LINES_SHOWN = 2
"""The maximum number of groups that one error message describes. Groups that would lose their quorum come first."""
LEAVING = (NodeState.DRAINING, NodeState.REMOVED)
MORE_MEMORY = "add nodes or memory, or delete models; paramserver plan estimates what a model needs"
MORE_DISK = "enlarge the volume, free space on it, or add nodes; paramserver plan estimates what a model needs"


@dataclass(frozen=True, slots=True)
class LeaderTransfer:
    group: GroupId
    to: ReplicaId
    to_node: NodeId


@dataclass(frozen=True, slots=True)
class Regroup:
    """A change that reorders a group's voters or removes some of them. It copies no data, so it is carried out
    immediately and is not recorded as a move.
    """

    observed: ObservedGroup
    voters: tuple[ReplicaId, ...]


@dataclass(frozen=True, slots=True)
class RebalanceProgress:
    """The progress of a rebalance. `ReshapeResponse` in paramserver.proto explains the fields."""

    settled: bool = False
    moves_left: int = 0
    waiting: str = ""
    outcome: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Actions:
    """The actions that fulfill a request.

    `reshape` is the command to record, or None. `steps` and `arithmetic` are lines for the operator, which describe the
    actions and the groups' quorums. `strays` lists former members whose replicas must be deleted.
    """

    reshape: Reshape | None = None
    transfers: tuple[LeaderTransfer, ...] = ()
    steps: tuple[str, ...] = ()
    arithmetic: tuple[str, ...] = ()
    regroups: tuple[Regroup, ...] = ()
    strays: tuple[Leftover, ...] = ()
    progress: RebalanceProgress | None = None
    layout: Layout = field(default_factory=dict)
    """For a drain or rebalance, the nodes of each group's voters once all moves are complete."""
    obsolete: tuple[int, ...] = ()
    """The numbers of the moves that must be cancelled before these actions can be recorded."""


# --- quorums


def quorum(voters: int) -> int:
    return voters // 2 + 1


def listed(numbers: Iterable[int]) -> str:
    return ", ".join(map(str, numbers)) or "none"


def nodes_of(numbers: Sequence[int]) -> str:
    return f"node{'s' if len(numbers) != 1 else ''} {listed(numbers)}"


def standing(observed: ObservedGroup, up: Collection[NodeId]) -> str:
    """Describe a group's quorum, for example "group 2 has 3 voters on nodes 1, 2, 3 and needs 2; up: 1, 2"."""
    nodes = observed.voter_nodes()
    count = len(nodes)
    voters = f"{count} voter{'s' if count != 1 else ''} on {nodes_of(nodes)}"
    return f"group {observed.group} has {voters} and needs {quorum(count)}; up: {listed(n for n in nodes if n in up)}"


def change_possible(observed: ObservedGroup, up: Collection[NodeId]) -> str:
    """Describe the group's quorum, or raise `Refusal` if its live voters cannot commit a membership change."""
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


def add(placement: Placement, survey: Survey, newcomer: UnregisteredNode, address: str) -> Actions:
    node = NodeRecord(newcomer.node, address, newcomer.node_uuid)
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
            return Actions(steps=(f"nothing: node {node.node} at {address} is already in the cluster",))
    steps = [
        f"record node {node.node} at {address}, data directory {node.node_uuid.hex()}, in group 0",
        f"notify {nodes_of(sorted(survey.up | {node.node}))}",
    ]
    return Actions(Reshape(f"add node {node.node}", (node,)), (), tuple(steps), unchanged(survey))


def remove(placement: Placement, survey: Survey, number: NodeId) -> Actions:
    node = known_node(placement, number)
    held = {group: observed for group, observed in all_groups(survey) if observed.at(number)}
    if held:
        lines = sorted((_without(observed, number, survey.up) for observed in held.values()), reverse=True)
        shown = "; ".join(line for _, line in lines[:LINES_SHOWN])
        raise Refusal(
            Reason.QUORUM,
            f"node {number} holds replicas of group{'s' if len(held) > 1 else ''} {listed(held)}: {shown}",
            hint=f"move them first with paramserver node drain {number} or paramserver node replace {number} NEW",
        )
    if node.state is NodeState.REMOVED:
        return Actions(steps=(f"nothing: node {number} was already removed",))
    gone = replace(node, state=NodeState.REMOVED, then_remove=False, expires=False)
    steps = (
        f"record in group 0 that data directory {node.node_uuid.hex()} of node {number} is permanently excluded",
        f"notify {nodes_of(sorted(survey.up))}",
    )
    return Actions(Reshape(f"remove node {number}", (gone,)), (), steps, unchanged(survey))


def drain_leaders(placement: Placement, survey: Survey, number: NodeId) -> Actions:
    """Plan to transfer all leaderships away from a node, which keeps its replicas."""
    node = known_node(placement, number)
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
        transfers.append(LeaderTransfer(group, best, observed.node_of(best)))
        steps.append(f"group {group}: node {number} transfers leadership to node {observed.node_of(best)}")
    quiet = replace(node, state=NodeState.NO_LEADERS) if node.state is NodeState.ACTIVE else node
    reshape = Reshape(f"no leaders on node {number}", (quiet,)) if quiet != node else None
    if reshape is not None:
        steps.insert(0, f"record that node {number} must not lead any group")
    steps = steps or [f"nothing: node {number} leads no group"]
    return Actions(reshape, tuple(transfers), tuple(steps), tuple(arithmetic))


def undo_drain(placement: Placement, survey: Survey, number: NodeId) -> Actions:
    node = known_node(placement, number)
    active = replace(node, state=NodeState.ACTIVE, then_remove=False)
    cancel = tuple(move.group for move in placement.moves.values() if move.from_node == number and not move.cancelled)
    if active == node and not cancel:
        return Actions(steps=(f"nothing: node {number} is active",))
    steps = [f"group {group}: cancel its move" for group in cancel]
    steps.append(f"record that node {number} may hold replicas and lead again")
    return Actions(
        Reshape(f"node {number} is active again", (active,), (), cancel), (), tuple(steps), unchanged(survey)
    )


# --- groups


def move(placement: Placement, survey: Survey, group: GroupId, from_node: NodeId, to_node: NodeId) -> Actions:
    observed = _observed(survey, group)
    source, target = known_node(placement, from_node), known_node(placement, to_node)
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
    if target.state in LEAVING:
        raise Refusal(Reason.CONFLICT, f"node {to_node} is {target.state.name.lower()} and cannot receive replicas")
    if to_node not in survey.up:
        raise Refusal(
            Reason.QUORUM,
            f"node {to_node} does not respond: a voter there would count toward the quorum but could not vote "
            f"({standing(observed, survey.up)})",
            condition=Condition.NODE_SILENT,
            group=group,
            hint="start it first",
        )
    one_at_a_time(placement, group)
    arithmetic = change_possible(observed, survey.up)
    check_room(placement, survey, to_node, [group])
    wanted = wanted_move(observed, held[0], from_node, source.node_uuid, to_node)
    return Actions(
        Reshape(f"move group {group} from node {from_node} to node {to_node}", (), (wanted,)),
        (),
        (
            swap_step(observed, held[0], from_node, to_node),
            *crowding_warning(placement, survey, observed, from_node, to_node),
        ),
        (arithmetic,),
    )


def cancel(placement: Placement, survey: Survey, group: GroupId) -> Actions:
    moving = placement.move_of(group)
    if moving is None:
        raise Refusal(Reason.NOT_FOUND, f"no replica of group {group} is being moved", field="group")
    step = (
        f"group {group}: cancel the move to node {moving.to_node}, unless its replica {moving.replica} is already a "
        "voter"
    )
    return Actions(Reshape(f"cancel the move of group {group}", cancel=(group,)), (), (step,), unchanged(survey))


def transfer(placement: Placement, survey: Survey, group: GroupId, to_node: NodeId) -> Actions:
    observed = _observed(survey, group)
    known_node(placement, to_node)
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
            condition=Condition.NODE_SILENT,
            group=group,
            hint="start it first, or choose a node that is up",
        )
    if observed.leader_node == to_node:
        return Actions(steps=(f"nothing: node {to_node} leads group {group} in term {observed.term}",))
    step = f"group {group}: {_leader(observed)} transfers leadership to node {to_node}"
    return Actions(None, (LeaderTransfer(group, voters[0], to_node),), (step,), (standing(observed, survey.up),))


# --- memory, volumes and zones


def with_drains(placement: Placement, numbers: Iterable[NodeId]) -> tuple[Placement, tuple[NodeRecord, ...]]:
    """Return the placement in which these nodes are draining, and the records that must change for that."""
    nodes = [known_node(placement, number) for number in dict.fromkeys(numbers)]
    marked = tuple(replace(node, state=NodeState.DRAINING) for node in nodes if node.state not in LEAVING)
    return replace(placement, nodes={**placement.nodes, **{node.node: node for node in marked}}), marked


def hosts_of(placement: Placement, survey: Survey) -> dict[NodeId, NodeCapacity]:
    """Return the nodes as the balancer sees them."""
    return {
        number: NodeCapacity(
            zone=survey.zones.get(number, ""),
            machine=survey.machines.get(number, ""),
            room=survey.memory[number] - PROCESS_BYTES if survey.memory.get(number) else UNLIMITED,
            disk_room=_disk_room(survey, number),
            receives=number not in survey.full | survey.unfit | survey.outdated,
            up=number in survey.up,
            leaving=node.state in LEAVING,
            leads=node.state is NodeState.ACTIVE and number not in survey.unfit,
        )
        for number, node in sorted(placement.nodes.items())
    }


def balance_of(placement: Placement, survey: Survey, hosts: Mapping[NodeId, NodeCapacity], layout: Layout) -> Balance:
    return Balance(hosts, layout, survey.reserved, survey.stored, placement.replica_count)


def continuing_moves(placement: Placement) -> list[Move]:
    """Return the moves that are meant to finish. The mover cancels a move whose target has begun to drain."""
    moves = placement.moves.values()
    return [move for move in moves if not move.cancelled and _state(placement, move.to_node) not in LEAVING]


def layout_of(placement: Placement, survey: Survey) -> Layout:
    """Predict each group's voters once the recorded moves finish."""
    layout = {group: observed.voter_nodes() for group, observed in all_groups(survey)}
    for one in continuing_moves(placement):
        voters = layout.get(one.group)
        if voters is not None and one.to_node not in voters:
            replaced = tuple(one.to_node if node == one.from_node else node for node in voters)
            layout[one.group] = replaced if one.from_node in voters else (*voters, one.to_node)
    for node in {node for voters in layout.values() for node in voters} - placement.nodes.keys():
        raise Refusal(Reason.NOT_READY, f"node {node} is not registered yet; the cluster is still starting")
    return layout


def crowding_warning(
    placement: Placement, survey: Survey, observed: ObservedGroup, source: NodeId, target: NodeId
) -> tuple[str, ...]:
    """Warn if a move that an operator has chosen makes the group depend more on one zone or machine."""
    hosts, before = hosts_of(placement, survey), observed.voter_nodes()
    if not hosts.keys() >= {*before, target}:
        return ()
    balance = Balance(hosts, {}, {})
    if balance.crowding([target if node == source else node for node in before]) <= balance.crowding(before):
        return ()
    loss = f"the loss of {balance.describe_domain(target)} would stop group {observed.group}"
    return (f"warning: afterwards, {loss}; healing separates its voters again if it can",)


def hosted(placement: Placement, survey: Survey) -> dict[NodeId, set[GroupId]]:
    """Map each node to the groups whose replicas it holds or is about to receive."""
    found: dict[NodeId, set[GroupId]] = {}
    places = [(node, group) for group, observed in survey.groups.items() for node in observed.nodes]
    for node, group in places + [(one.to_node, one.group) for one in placement.moves.values() if not one.cancelled]:
        found.setdefault(node, set()).add(group)
    return found


def _disk_room(survey: Survey, node: NodeId) -> int:
    """Return the bytes of snapshots that the node's volume allows."""
    volume, fixed = survey.volume_of(node), volume_bytes_min(0)
    if not volume or volume >= volume_bytes_min(sum(survey.stored.values())):
        return UNLIMITED  # The free space changes all the time, which would defeat the cache of `rebalancing`.
    return (volume - fixed) // (volume_bytes_min(1) - fixed)


def no_room(
    survey: Survey, used: Mapping[NodeId, int], on_disk: Mapping[NodeId, int], group: GroupId, nodes: Sequence[NodeId]
) -> Refusal:
    """Return the error for a replica that fits on none of `nodes`.

    `used` and `on_disk` give the bytes that each node already holds in memory and in snapshots.
    """
    if outdated := [node for node in nodes if node in survey.outdated]:
        message = f"the server on {nodes_of(outdated)} is an older version, which cannot hold this cluster's replicas"
        return Refusal(Reason.CONFLICT, message, condition=Condition.OLDER_SERVER, group=group, hint="upgrade it first")
    memory = {node: _lacks_memory(survey, node, used.get(node, 0), group) for node in nodes}
    disk = {node: _lacks_disk(survey, node, on_disk.get(node, 0), group) for node in nodes}
    if unfit := [node for node in nodes if node in survey.unfit and not memory[node] and not disk[node]]:
        message = f"node {unfit[0]} is unfit, and no other node can take a replica of group {group}"
        return Refusal(Reason.CONFLICT, message, group=group, hint="add a node, or fix the fault that status shows")
    causes = [cause for node in nodes if (cause := memory[node] or disk[node])]
    shown = causes[:3] + ["the other nodes are in the zones of its other replicas"] * (len(causes) < len(nodes))
    if any(disk.values()) and not any(memory.values()):
        message = f"too little disk space for a replica of group {group}: {'; '.join(shown)}"
        return Refusal(Reason.CONFLICT, message, group=group, hint=MORE_DISK)
    size = gigabytes(survey.reserved.get(group, 0))
    message = f"too little memory for a replica of group {group} ({size}): {'; '.join(shown)}"
    return Refusal(Reason.CONFLICT, message, group=group, hint=MORE_MEMORY)


def _lacks_memory(survey: Survey, node: NodeId, used: int, group: GroupId) -> str:
    size, memory = survey.reserved.get(group, 0), survey.memory.get(node, 0)
    needed = PROCESS_BYTES + used + size
    if size and 0 < memory < needed:
        return f"node {node} would need {gigabytes(needed)} and has {gigabytes(memory)}"
    return ""


def _lacks_disk(survey: Survey, node: NodeId, on_disk: int, group: GroupId) -> str:
    if node in survey.full:
        return f"the disk of node {node} is full"
    size, volume = survey.stored.get(group, 0), survey.volume_of(node)
    needed = volume_bytes_min(on_disk + size)
    if size and 0 < volume < needed:
        return f"node {node} would need a volume of {gigabytes(needed)} and has {gigabytes(volume)}"
    return ""


def check_room(placement: Placement, survey: Survey, node: NodeId, arriving: Sequence[GroupId]) -> None:
    """Raise `Refusal` unless the node has the memory and the volume for replicas of the arriving groups."""
    held = hosted(placement, survey).get(node, set()) - set(arriving)
    used, on_disk = (sum(sizes.get(group, 0) for group in held) for sizes in (survey.reserved, survey.stored))
    for group in arriving:
        lacks_room = _lacks_memory(survey, node, used, group) or _lacks_disk(survey, node, on_disk, group)
        if lacks_room or node in survey.outdated:
            raise no_room(survey, {node: used}, {node: on_disk}, group, [node])
        used += survey.reserved.get(group, 0)
        on_disk += survey.stored.get(group, 0)


def strays(placement: Placement, survey: Survey) -> tuple[Leftover, ...]:
    """Return the stored replicas that have left their groups."""
    return tuple(
        Leftover(group, replica, node, placement.nodes[node].node_uuid)
        for (group, node), replica in sorted(survey.replicas.items())
        if group in survey.groups
        and replica not in survey.groups[group].members
        and replica < survey.groups[group].next_replica
    )


def regroup(observed: ObservedGroup, nodes: Voters) -> Regroup:
    voter_at = {observed.node_of(voter): voter for voter in observed.configuration.voters}
    return Regroup(observed, tuple(voter_at[node] for node in nodes))


# --- helpers


def known_node(placement: Placement, number: NodeId) -> NodeRecord:
    node = placement.nodes.get(number)
    if node is None:
        raise Refusal(
            Reason.NOT_FOUND,
            f"node {number} does not exist; known nodes: {listed(sorted(placement.nodes))}",
            field="node",
            received=str(number),
        )
    return node


def all_groups(survey: Survey) -> list[tuple[GroupId, ObservedGroup]]:
    """Return all groups in order. Raises `Refusal` if some group has no replica that responded."""
    if survey.silent:
        raise Refusal(
            Reason.QUORUM,
            f"no replica of group{'s' if len(survey.silent) > 1 else ''} {listed(survey.silent)} responds, so it is "
            "unknown whether this change would lose data",
            condition=Condition.NODE_SILENT,
            hint="paramserver status shows which nodes are down; start them first",
        )
    return sorted(survey.groups.items())


def one_at_a_time(placement: Placement, group: GroupId) -> None:
    """Raise `Refusal` if one of the group's replicas is already being moved. The state machine checks this too, but a
    dry run never reaches the state machine.
    """
    moving = placement.move_of(group)
    if moving is not None:
        raise Refusal(
            Reason.CONFLICT,
            f"a replica of group {group} is already being moved, to node {moving.to_node}; a group has one move at a "
            "time",
            group=group,
            hint=f"wait for it (paramserver group list), or run paramserver group cancel {group}",
        )


def nothing_arrives(placement: Placement, number: NodeId) -> None:
    """Raise `Refusal` if a replica is being moved to this node, which a replacement would leave behind."""
    for move in placement.moves.values():
        if move.to_node == number and not move.cancelled:
            one_at_a_time(placement, move.group)


def _without(observed: ObservedGroup, number: NodeId, up: Collection[NodeId]) -> tuple[bool, str]:
    """Return whether the group would lose its quorum without the node, and a line that explains why."""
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


def wanted_move(
    observed: ObservedGroup, old: ReplicaId, from_node: NodeId, from_uuid: bytes, to_node: NodeId
) -> WantedMove:
    return WantedMove(observed.group, to_node, old, from_node, from_uuid, observed.next_replica)


def swap_step(observed: ObservedGroup, replica: ReplicaId, from_node: NodeId, to_node: NodeId) -> str:
    return (
        f"group {observed.group}: add a learner on node {to_node}; once it has caught up, make it a voter in place "
        f"of replica {replica} on node {from_node}; then delete that replica"
    )


def _leader(observed: ObservedGroup) -> str:
    return f"node {observed.leader_node}" if observed.leader_node else "the current leader"


def unchanged(survey: Survey) -> tuple[str, ...]:
    """Describe the quorums of all groups, for actions that do not change them."""
    return tuple(standing(observed, survey.up) for _, observed in sorted(survey.groups.items()))
