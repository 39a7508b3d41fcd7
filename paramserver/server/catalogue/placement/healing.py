"""Decides how the cluster restores its redundancy without an operator (I6 cautious-healing).

| A node that | After | Repair |
|---|---|---|
| waits at its address with a new data directory | 30 s | It is rebuilt, as by `node replace`. |
| lacks replicas, because its rebuild was cancelled | 30 s | The same. |
| is silent, or cannot be rebuilt | `--heal-after` | Its replicas move to other nodes, as by `group move`. |

Healing never changes a node's state, so a node that returns is a spare. The functions are pure; `healer.py` calls them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from enum import Enum

from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, DATA_REPLICAS
from paramserver.server.catalogue.placement import planning, replacing
from paramserver.server.catalogue.placement.balance import Balance
from paramserver.server.catalogue.placement.observations import Survey, UnregisteredNode
from paramserver.server.catalogue.placement.planning import PlacementPlan, nodes_of
from paramserver.server.catalogue.placement.records import HEALING, Placement, Reshape
from paramserver.server.catalogue.state import NodeRecord, NodeState

REBUILD_AFTER_S = 30.0
"""How long an empty node waits, unless `--heal-after` is shorter. An operator may still mount its old volume."""
DOUBLINGS_MAX = 3


class Fault(Enum):
    EMPTY = "has an empty data directory"
    INCOMPLETE = "lacks some of its replicas"
    SILENT = "does not respond"


@dataclass(frozen=True, slots=True)
class Absence:
    """A fault that keeps a node from holding its replicas. `server` is the server that waits at its address."""

    fault: Fault
    server: UnregisteredNode | None = None
    seen_s: float = 0.0
    counted_s: float = 0.0
    """The part of `seen_s` since the last maintenance or suspected partition."""
    earlier_repairs: int = 0

    def has_lasted(self, delay_s: float) -> bool:
        return self.counted_s >= delay_s * (1 << min(self.earlier_repairs, DOUBLINGS_MAX))


@dataclass(frozen=True, slots=True)
class Repair:
    node: NodeId
    description: str
    plan: PlacementPlan


@dataclass(frozen=True, slots=True)
class Decision:
    """At most one repair, or else the reasons for waiting that an operator should know."""

    repair: Repair | None = None
    waiting: tuple[str, ...] = ()


def follow_absences(
    before: Mapping[NodeId, Absence],
    placement: Placement,
    survey: Survey,
    *,
    waiting: Mapping[NodeId, UnregisteredNode],
    repairs: Mapping[NodeId, int],
    elapsed_s: float,
) -> dict[NodeId, Absence]:
    """Return the current absences. `waiting` has the servers with new directories, and `repairs` the recent repairs."""
    found = {}
    for number, node in sorted(placement.nodes.items()):
        server, known = waiting.get(number), before.get(number)
        if (fault := _fault_of(node, placement, survey, server)) is None:
            continue
        if known is not None and (known.fault, _uuid_of(known.server)) == (fault, _uuid_of(server)):
            seen_s, counted_s = known.seen_s + elapsed_s, known.counted_s + elapsed_s
            found[number] = replace(known, server=server, seen_s=seen_s, counted_s=counted_s)
        else:
            found[number] = Absence(fault, server, earlier_repairs=repairs.get(number, 0))
    if _maintenance(placement) or _partition(survey, found):
        # Nodes return from these one by one, and the last of them deserves the complete delay.
        return {number: replace(absence, counted_s=0.0) for number, absence in found.items()}
    return found


def decide(placement: Placement, survey: Survey, absences: Mapping[NodeId, Absence], heal_after_s: float) -> Decision:
    """Choose the next repair."""
    obstacle = _obstacle(placement, survey, absences)
    waiting = []
    for number, absence in absences.items():
        if absence.seen_s < min(REBUILD_AFTER_S, heal_after_s):
            continue
        try:
            outcome = obstacle or _repair(placement, survey, absences, number, heal_after_s)
        except Refusal as refusal:
            outcome = refusal.message
        if isinstance(outcome, Repair):
            return Decision(outcome)
        if outcome:
            waiting.append(f"node {number} {absence.fault.value}, and healing waits: {outcome}")
    return Decision(None if obstacle else _cleanup(placement, survey), tuple(waiting))


# --- faults


def _fault_of(node: NodeRecord, placement: Placement, survey: Survey, server: UnregisteredNode | None) -> Fault | None:
    if node.state is NodeState.REMOVED:
        return None
    if server is not None:
        return Fault.EMPTY
    if node.node not in survey.up:
        return Fault.SILENT if survey.voters_on(node.node) else None
    leaving = {move.group for move in placement.moves.values() if move.from_node == node.node}
    return Fault.INCOMPLETE if survey.lost_voters(node).keys() - leaving else None


def _uuid_of(server: UnregisteredNode | None) -> bytes:
    return b"" if server is None else server.node_uuid


# --- reasons to do nothing


def _obstacle(placement: Placement, survey: Survey, absences: Mapping[NodeId, Absence]) -> str:
    """Return why no repair may start, or an empty string."""
    older = survey.without_verdict | {number for number, one in absences.items() if one.server and one.server.older}
    if older:
        return f"an older release runs on {nodes_of(sorted(older))}"
    if reason := _maintenance(placement) or _partition(survey, absences):
        return reason
    if any(not move.is_healing for move in placement.moves.values()):
        return "an operator's move is in progress"
    return f"no replica of group {survey.silent[0]} responds" if survey.silent else ""


def _maintenance(placement: Placement) -> str:
    nodes = [number for number, node in sorted(placement.nodes.items()) if node.state is NodeState.NO_LEADERS]
    return f"the maintenance of {nodes_of(nodes)} has not ended (paramserver node drain --undo)" if nodes else ""


def _partition(survey: Survey, absences: Mapping[NodeId, Absence]) -> str:
    """A silent node does not count once its data has moved, even if it still votes in the metadata group."""
    silent = [
        number
        for number, absence in absences.items()
        if absence.fault is Fault.SILENT and survey.voters_on(number).keys() - {CATALOGUE_GROUP}
    ]
    return f"{nodes_of(silent)} are silent together, which suggests a partition" if len(silent) > 1 else ""


def _require_leader(survey: Survey, group: GroupId) -> None:
    """A group without a leader may need the absent node's old directory, which a repair would exclude."""
    if not survey.groups[group].serving:
        raise Refusal(Reason.NOT_READY, f"group {group} has no leader")


# --- repairs


def _repair(
    placement: Placement, survey: Survey, absences: Mapping[NodeId, Absence], number: NodeId, heal_after_s: float
) -> Repair | str:
    """Return the node's repair, or why it is not due. Raises `Refusal` if the repair is impossible."""
    absence, node = absences[number], placement.nodes[number]
    is_leaving = node.state is NodeState.DRAINING and bool(survey.voters_on(number))
    if absence.fault is not Fault.SILENT and not is_leaving:
        if not absence.has_lasted(min(REBUILD_AFTER_S, heal_after_s)):
            return "it was repaired recently" if absence.earlier_repairs else "its delay has restarted"
        try:
            return _rebuild(placement, survey, node, absence.server)
        except Refusal:
            if placement.moves or not absence.has_lasted(heal_after_s):
                raise
    if not absence.has_lasted(heal_after_s):
        return f"its replicas move only after --heal-after ({heal_after_s:g} s)"
    return _move_away(placement, survey, absences, node, heal_after_s)


def _rebuild(placement: Placement, survey: Survey, node: NodeRecord, server: UnregisteredNode | None) -> Repair:
    for group in survey.voters_on(node.node):
        _require_leader(survey, group)
    if server is not None:
        node, survey = replace(node, node_uuid=server.node_uuid), survey.with_capacity_of(server)
    plan = replacing.replace_node(placement, survey, node.node, node)
    description = f"rebuilding node {node.node}"
    reshape = plan.reshape and replace(plan.reshape, why=HEALING + description)
    return Repair(node.node, description, replace(plan, reshape=reshape))


def _move_away(
    placement: Placement, survey: Survey, absences: Mapping[NodeId, Absence], node: NodeRecord, heal_after_s: float
) -> Repair | str:
    """Move as many of the node's voters as possible."""
    number, unusable = node.node, absences.keys() | survey.unfit | survey.starting
    usable = replace(survey, up=survey.up - unusable)
    hosts, layout = planning.hosts_of(placement, usable, (number,)), planning.layout_of(placement, survey)
    balance = Balance(hosts, layout, survey.reserved, survey.stored)
    moves, reasons = [], []
    for group, voter in survey.voters_on(number).items():
        observed = survey.groups[group]
        if placement.move_of(group) is not None:
            continue
        if not observed.serving or not observed.settled:
            reasons.append(f"group {group} is electing a leader or changing its members")
        elif absences[number].fault is Fault.SILENT and number in survey.connected.get(observed.leader_node, ()):
            return f"node {observed.leader_node} still reaches it, so it may be pausing, overloaded or partitioned"
        elif best := balance.best_move(group, (number,)):
            balance.count(group, number, best[2])
            moves.append(planning.wanted_move(observed, voter, number, node.node_uuid, best[2]))
        elif len(layout[group]) <= DATA_REPLICAS:
            reasons.append(_why_no_target(survey, balance, group, layout[group]))
        elif repair := _shrink(survey, absences, group, number, heal_after_s):
            return repair
    if not moves:
        return reasons[0] if reasons else ""
    description = f"moving the replicas of node {number} to other nodes"
    return Repair(number, description, PlacementPlan(Reshape(HEALING + description, (), tuple(moves))))


def _why_no_target(survey: Survey, balance: Balance, group: GroupId, voters: tuple[NodeId, ...]) -> str:
    if free := [node for node in balance.targets if node not in voters]:
        return planning.no_room(survey, balance.used, balance.on_disk, group, free).message
    return "no other node can take its replicas; restart it, or add a node"


def _shrink(
    survey: Survey, absences: Mapping[NodeId, Absence], group: GroupId, number: NodeId, heal_after_s: float
) -> Repair | None:
    """Drop the absent voters of a larger group if exactly three others run.

    Three running voters out of four or five survive no further failure, whereas three out of three survive one.
    """
    observed = survey.groups[group]
    kept = tuple(node for node in observed.voter_nodes() if node not in absences)
    dropped = [node for node in observed.voter_nodes() if node in absences]
    if len(kept) != DATA_REPLICAS or not all(absences[node].has_lasted(heal_after_s) for node in dropped):
        return None
    description = f"keeping only the voters of group {group} on {nodes_of(kept)}"
    return Repair(number, description, PlacementPlan(regroups=(planning.regroup(observed, kept),)))


def _cleanup(placement: Placement, survey: Survey) -> Repair | None:
    """Delete the replica of a node that was dropped from the metadata group while it was away."""
    recorded = {(one.group, one.replica) for one in placement.leftovers}
    for stray in planning.strays(placement, survey):
        observed = survey.groups[stray.group]
        if stray.group != CATALOGUE_GROUP or (stray.group, stray.replica) in recorded or placement.moves:
            continue
        if observed.serving and observed.settled and not observed.at(stray.node):
            description = f"deleting the former replica of group {stray.group} on node {stray.node}"
            return Repair(stray.node, description, PlacementPlan(strays=(stray,)))
    return None
