"""Checks and records that nodes leave the cluster, which is called a drain (I10 drains).

A drain is only a node's recorded state. `healing.py` works off all drains together, whether or not a client waits. A
request is rejected only if a forecast shows that the remaining nodes cannot take the replicas. The functions are pure.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.server.catalogue.bootstrap import REPLICAS_MIN
from paramserver.server.catalogue.placement import healing, planning, rebalancing
from paramserver.server.catalogue.placement.balance import Layout
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.planning import Actions, RebalanceProgress, nodes_of, standing
from paramserver.server.catalogue.placement.records import Placement, Reshape
from paramserver.server.catalogue.state import NodeState


@dataclass(frozen=True, slots=True)
class WaitingMove:
    """A voter on a draining node whose move has not started."""

    group: GroupId
    node: NodeId
    has_leader: bool


def decide(placement: Placement, survey: Survey, numbers: Sequence[NodeId], *, may_start: bool = True) -> Actions:
    """Return the command that records the drains, and a forecast of their steps. Raises `Refusal`.

    With `may_start`, the command includes the planner's first moves.
    """
    # A busy node can miss the survey. It counts for the forecast if any peer still hears it.
    surveyed, survey = survey, replace(survey, silent=(), up=survey.up.union(*survey.connected.values()))
    wished, marked = planning.with_drains(placement, numbers)
    ahead, layouts = rebalancing.forecast(wished, survey, drain_only=True)
    hosts, final = planning.hosts_of(wished, survey), layouts[-1]
    balance = planning.balance_of(wished, survey, hosts, final)
    if marked:
        _check(placement, wished, survey, final, [node.node for node in marked])

    changes = [
        (group, before[group], voters)
        for before, some in zip(layouts, ahead, strict=False)
        for group, voters in some.items()
        if not (set(before[group]) - set(voters)).isdisjoint(numbers)
    ]
    changed = sorted({group for group, _, _ in changes})
    moving = [move for move in planning.continuing_moves(wished) if move.from_node in numbers]
    steps = [f"record that node {node.node} receives no replicas" for node in marked]
    steps += [f"group {move.group}: its replica is already moving to node {move.to_node}" for move in moving]
    steps += [rebalancing.describe_change(*change) for change in changes]
    steps += [
        f"group {group}: its replica on node {node} waits, because no other node can take it"
        for group, node in _left_behind(wished, final)
        if node in numbers
    ]
    warnings = [
        f"warning: afterwards, the loss of {balance.describe_fullest_domain(final[group])} would stop group {group}"
        for group in changed
        if balance.crowding(final[group]) > balance.crowding(layouts[0][group])
    ]
    repairs = healing.decide_drains(wished, surveyed).repairs if marked and may_start else ()
    moves = tuple(move for one in repairs if one.actions.reshape is not None for move in one.actions.reshape.moves)
    is_empty = _are_empty(wished, survey, numbers)
    progress = RebalanceProgress(
        settled=is_empty and not marked,
        moves_left=sum(len(before) == len(after) for _, before, after in changes),
        waiting="" if is_empty else "the cluster is moving the replicas of the draining nodes",
        outcome=(*rebalancing.describe_nodes(survey, hosts, final, led=False), *warnings),
    )
    why = f"drain node {numbers[0]}" if len(numbers) == 1 else f"drain {len(numbers)} nodes"
    return Actions(
        Reshape(why, marked, moves) if marked else None,
        steps=(*steps, *warnings),
        arithmetic=tuple(standing(survey.groups[group], survey.up) for group in changed),
        progress=progress,
        layout=final,
    )


def waiting_moves(placement: Placement, survey: Survey) -> Iterator[WaitingMove]:
    """Yield what the drains still have to move, even from groups of which no replica responds."""
    moving = {(move.group, move.from_node) for move in placement.moves.values()}
    voters = {**survey.last_known, **{group: observed.voter_nodes() for group, observed in survey.groups.items()}}
    for group, nodes in sorted(voters.items()):
        for node in nodes:
            if _is_draining(placement, node) and (group, node) not in moving:
                yield WaitingMove(group, node, group in survey.groups and survey.groups[group].serving)


def _are_empty(placement: Placement, survey: Survey, numbers: Collection[NodeId]) -> bool:
    busy = {node for move in placement.moves.values() for node in (move.from_node, move.to_node)}
    busy |= planning.hosted(placement, survey).keys() | {one.node for one in waiting_moves(placement, survey)}
    return busy.isdisjoint(numbers)


def _is_draining(placement: Placement, node: NodeId) -> bool:
    return node in placement.nodes and placement.nodes[node].state is NodeState.DRAINING


def _left_behind(placement: Placement, final: Layout) -> list[tuple[GroupId, NodeId]]:
    return [(group, node) for group, on in sorted(final.items()) for node in on if _is_draining(placement, node)]


def _check(before: Placement, wished: Placement, survey: Survey, final: Layout, numbers: Sequence[NodeId]) -> None:
    """Raise `Refusal` if these nodes cannot be emptied, or if an earlier drain needs them."""
    if not (left := _left_behind(wished, final)):
        return
    own = [(group, node) for group, node in left if node in numbers]
    if not own and len(left) <= len(_left_behind(before, rebalancing.forecast(before, survey, drain_only=True)[1][-1])):
        return
    group, _ = (own or left)[0]
    hosts = planning.hosts_of(wished, survey)
    balance = planning.balance_of(wished, survey, hosts, final)
    if free := [node for node in balance.targets if node not in final[group]]:
        raise planning.no_room(survey, balance.used, balance.on_disk, group, free)
    voters, usable = len(final[group]), len(balance.targets)
    down = [node for node, host in hosts.items() if not host.up and not host.leaving]
    others = sorted({node for node in hosts if _is_draining(before, node) and node in survey.up})
    last = "; it is the last voter" * (voters == 1)
    notes = f" ({nodes_of(down)} not responding)" * bool(down) + f" ({nodes_of(others)} draining)" * bool(others)
    raise Refusal(
        Reason.QUORUM,
        f"{standing(survey.groups[group], survey.up)}{last}; draining {nodes_of(numbers)} leaves "
        f"{usable} node{'s' * (usable != 1)} for {voters} replica{'s' * (voters != 1)}{notes}: add a node first",
        condition=Condition.NODE_SILENT if down else "",
        group=group,
        hint="start a server with --join-cluster, or run paramserver node add N=host:port"
        + f", or run paramserver cluster replicas {REPLICAS_MIN}" * (REPLICAS_MIN <= usable < wished.replica_count),
    )
