"""Plans the next round (batch of replica moves) of a rebalance.

The client repeats its request until the response reports `settled`, meaning that nothing is left to do. Each request
first simulates all remaining rounds, so a rebalance that cannot finish is rejected before it changes anything. All
functions are pure.

No plan is stored. A plan in the log would continue without the client, but would need new commands, a new snapshot
format and rules for a plan that has become wrong. Sizes come from the models' specs and not from measurements, so a dry
run shows the moves that are then made.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from functools import lru_cache

from paramserver.common.conditions import Condition
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, REPLICAS_MIN
from paramserver.server.catalogue.models.footprint import gigabytes
from paramserver.server.catalogue.placement import planning
from paramserver.server.catalogue.placement.balance import Layout, NodeCapacity, Voters, rounds
from paramserver.server.catalogue.placement.observations import Survey
from paramserver.server.catalogue.placement.planning import (
    Actions,
    LeaderTransfer,
    RebalanceProgress,
    listed,
    nodes_of,
)
from paramserver.server.catalogue.placement.records import Placement, Reshape, WantedMove
from paramserver.server.catalogue.placement.relevance import nodes_that_matter


@dataclass(frozen=True, slots=True)
class Rebalance:
    """A request to rebalance.

    `drain` lists the nodes to empty. With `drain_only`, the request is only a drain, which `draining.py` handles.
    """

    drain: tuple[NodeId, ...] = ()
    drain_only: bool = False
    allow_shared_zones: bool = False


def decide(placement: Placement, survey: Survey, request: Rebalance, *, dry_run: bool = False) -> Actions:
    """Plan the next round, or raise `Refusal`. In a dry run, the `steps` describe all rounds."""
    placement, marked = planning.with_drains(placement, request.drain)
    hosts = planning.hosts_of(placement, survey)
    _check_nodes(placement, survey, hosts)
    ahead, layouts = forecast(placement, survey, drain_only=False)
    warnings = _check_result(placement, survey, layouts[-1], request)
    changed = sorted({group for changes in ahead for group in changes})
    arithmetic = tuple(planning.change_possible(survey.groups[group], survey.up) for group in changed)
    steps_by_round = [
        [describe_change(group, before[group], voters) for group, voters in sorted(changes.items())]
        for before, changes in zip(layouts, ahead, strict=False)
    ]
    copies = [
        sum(not set(voters) <= set(before[group]) for group, voters in changes.items())
        for before, changes in zip(layouts, ahead, strict=False)
    ]

    steps = [f"record that node {node.node} receives no replicas" for node in marked]
    waiting = _waiting(placement, survey)
    now = Actions() if waiting else _round(placement, survey, ahead[0] if ahead else {})
    if not waiting and not any(copies) and len(ahead) <= 1:
        now = replace(now, transfers=_transfers(survey, hosts, layouts[-1]))
    steps += [f"group {one.group}: delete its former replica on node {one.node}" for one in now.strays]
    steps += [step for some in steps_by_round[: None if dry_run else int(not waiting)] for step in some]
    steps += [
        f"group {one.group}: transfer leadership to node {one.to_node}"
        for one in now.transfers
        if one.group not in changed
    ]
    moves = now.reshape.moves if now.reshape is not None else ()
    progress = RebalanceProgress(
        settled=not steps and not waiting,
        moves_left=sum(copies) - (0 if dry_run else len(moves)),
        waiting=waiting,
        outcome=(*describe_nodes(survey, hosts, layouts[-1], led=True), *warnings),
    )
    reshape = Reshape("rebalance", marked, moves) if marked or moves else None
    return replace(
        now, reshape=reshape, steps=tuple(steps), arithmetic=arithmetic, progress=progress, layout=layouts[-1]
    )


def forecast(placement: Placement, survey: Survey, *, drain_only: bool) -> tuple[list[Layout], list[Layout]]:
    """Return the changes of each round, and the layouts from before the first round to after the last."""
    hosts, layouts = planning.hosts_of(placement, survey), [planning.layout_of(placement, survey)]
    sizes, stored = tuple(survey.reserved.items()), tuple(survey.stored.items())
    ahead = _rounds(tuple(hosts.items()), tuple(layouts[0].items()), sizes, stored, placement.replica_count, drain_only)
    for changes in ahead:
        layouts.append({**layouts[-1], **changes})
    return ahead, layouts


@lru_cache(maxsize=2)
def _rounds(
    hosts: tuple[tuple[NodeId, NodeCapacity], ...],
    layout: tuple[tuple[GroupId, Voters], ...],
    sizes: tuple[tuple[GroupId, int], ...],
    stored: tuple[tuple[GroupId, int], ...],
    replicas: int,
    drain_only: bool,
) -> list[Layout]:
    """Plan all rounds. The result is cached, because the caller polls and planning can take half a second."""
    return rounds(dict(hosts), dict(layout), dict(sizes), dict(stored), replicas=replicas, drain_only=drain_only)


def _check_nodes(placement: Placement, survey: Survey, hosts: Mapping[NodeId, NodeCapacity]) -> None:
    staying = [node for node, host in hosts.items() if not host.leaving]
    down = sorted(nodes_that_matter(staying, survey.up, planning.hosted(placement, survey)) - survey.up)
    if down:
        raise Refusal(
            Reason.QUORUM,
            f"{nodes_of(down)} {'do' if len(down) > 1 else 'does'} not respond, so the replicas cannot be placed",
            condition=Condition.NODE_SILENT,
            hint=f"start the server and repeat the command, or continue without it: paramserver rebalance --drain "
            f"{','.join(map(str, down))}",
        )


def _check_result(placement: Placement, survey: Survey, final: Layout, request: Rebalance) -> list[str]:
    """Check the final layout, and return warnings. Raises `Refusal` if nodes, room or zones are insufficient."""
    hosts = planning.hosts_of(placement, survey)
    balance = planning.balance_of(placement, survey, hosts, final)
    targets = balance.targets
    for group, voters in sorted(final.items()):
        stuck = [node for node in voters if hosts[node].leaving]
        if stuck and len(targets) < len(voters):
            raise Refusal(
                Reason.QUORUM,
                f"group {group} has {len(voters)} replicas, but the drain leaves only {len(targets)} running "
                f"node{'s' * (len(targets) != 1)}: add a node first",
                group=group,
                hint="add a node with --join-cluster or paramserver node add, or drain fewer nodes",
            )
        if stuck or len(voters) < balance.size(group):
            free = [node for node in targets if node not in voters]
            raise planning.no_room(survey, balance.used, balance.on_disk, group, free)
    crowded = [
        group for group, voters in sorted(final.items()) if len(voters) > 2 and balance.depends_on_a_zone(voters)
    ]
    for node in targets:
        if balance.used[node] > hosts[node].room:
            raise Refusal(
                Reason.CONFLICT,
                f"too little memory: node {node} has {gigabytes(survey.memory[node])}, its replicas need "
                f"{gigabytes(balance.used[node])}, and no other node has room for them",
                hint=planning.MORE_MEMORY,
            )
    if crowded and not request.allow_shared_zones:
        zones = sorted({hosts[node].zone or f"none (node {node})" for node in targets})
        voters_count = len(final[crowded[0]])
        if balance.can_spread(voters_count):
            cause = f"too little memory or disk space in the other zones to separate the voters of group {crowded[0]}"
        elif balance.can_spread(REPLICAS_MIN):
            cause = f"too few nodes outside the largest zone to separate the {voters_count} voters of each group"
        else:
            cause = (
                f"too few zones: a group needs {REPLICAS_MIN} to survive the loss of one, but the nodes have "
                f"{len(zones)} ({', '.join(zones)})"
            )
        raise Refusal(Reason.CONFLICT, cause, hint="add a node in another zone, or pass --allow-shared-zones")
    return [f"warning: the loss of one zone would stop group{'s' * (len(crowded) > 1)} {listed(crowded)}"] * bool(
        crowded
    )


def _waiting(placement: Placement, survey: Survey) -> str:
    """Return why the next round cannot start yet, or an empty string if it can."""
    if placement.moves:
        begun_by = ", ".join(sorted({move.why for move in placement.moves.values()}))
        return f"moves are in progress ({begun_by})"
    if any(one.node in survey.up for one in placement.leftovers):
        return "replicas that have moved are being deleted"
    changing = [group for group, one in sorted(survey.groups.items()) if not one.serving or not one.settled]
    return f"group {changing[0]} is electing a leader or changing its members" if changing else ""


def _round(placement: Placement, survey: Survey, changes: Layout) -> Actions:
    strays = planning.strays(placement, survey)
    moves, regroups = [], []
    for group, voters in sorted(changes.items()):
        observed = survey.groups[group]
        before = observed.voter_nodes()
        target = next((node for node in voters if node not in before), 0)
        source = next((node for node in before if node not in voters), 0)
        if not target:
            regroups.append(planning.regroup(observed, voters))
        elif source:
            uuid = placement.nodes[source].node_uuid
            moves.append(WantedMove(group, target, observed.at(source)[0], source, uuid, observed.next_replica))
        else:
            moves.append(WantedMove(group, target, replica_min=observed.next_replica))
    return Actions(Reshape("", (), tuple(moves)), regroups=tuple(regroups), strays=strays)


def _transfers(survey: Survey, hosts: Mapping[NodeId, NodeCapacity], final: Layout) -> tuple[LeaderTransfer, ...]:
    return tuple(
        LeaderTransfer(group, survey.groups[group].at(first)[0], first)
        for group, (first, *_) in sorted(final.items())
        if group != CATALOGUE_GROUP and hosts[first].leads and survey.groups[group].leader_node != first
    )


def describe_change(group: GroupId, before: Voters, after: Voters) -> str:
    added, removed = [node for node in after if node not in before], [node for node in before if node not in after]
    if added and removed:
        return f"group {group}: move its replica from node {removed[0]} to node {added[0]}"
    if added:
        return f"group {group}: add a replica on node {added[0]}"
    if removed:
        return f"group {group}: remove its replica{'s' * (len(removed) > 1)} on {nodes_of(removed)}"
    return f"group {group}: make node {after[0]} its preferred leader"


def describe_nodes(survey: Survey, hosts: Mapping[NodeId, NodeCapacity], final: Layout, *, led: bool) -> list[str]:
    lines = []
    for node, host in sorted(hosts.items()):
        held = [group for group, voters in final.items() if group != CATALOGUE_GROUP and node in voters]
        if not host.up:
            lines += [f"node {node}: does not respond, so it receives no replicas"] * (not host.leaving and not held)
            continue
        size = gigabytes(sum(survey.reserved.get(group, 0) for group in held))
        capacity = f" of {gigabytes(survey.memory[node])}" if survey.memory.get(node) else ""
        leads = f", leads {sum(final[group][0] == node for group in held)}" * led
        zone = f" (zone {host.zone})" if host.zone else ""
        groups = f"{len(held)} data group{'s' * (len(held) != 1)}"
        lines.append(f"node {node}{zone}: holds {groups}{leads}, needs {size}{capacity}")
    return lines
