"""Chooses the repairs that bring each group back to a good placement, without an operator (I6 healing).

`balance.py` defines a good placement and chooses the nodes, as it does for an operator's requests. `Kind` lists the
repairs in the order of their urgency. Healing never asks why a voter lags. A change of members needs the group's
majority, so it is safe in any partition, and a needless one costs only a copy.

The same planner empties the draining nodes (I10 drains), and takes the groups to the number of replicas that an
operator has set (I17 one-replica-count). It does both without a delay, and even if healing is turned off.

Only these things are left alone: a group without a leader, a data directory that such a group may need, and a node in
maintenance. The functions are pure; `healer.py` calls them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import field, replace
from enum import Enum

from paramserver.common.errors import Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.server.catalogue.bootstrap import REPLICAS_MIN
from paramserver.server.catalogue.placement import planning
from paramserver.server.catalogue.placement.absences import Delays
from paramserver.server.catalogue.placement.balance import Voters
from paramserver.server.catalogue.placement.facts import Absences
from paramserver.server.catalogue.placement.moved import has_lost_address
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey
from paramserver.server.catalogue.placement.planning import Actions, nodes_of
from paramserver.server.catalogue.placement.records import HEALING, Placement, Reshape, WantedMove
from paramserver.server.catalogue.state import NodeRecord, NodeState

COPIES_MAX = 4
"""How many replicas healing copies at once, so that the loss of a zone does not saturate the remaining servers."""
DRAIN_COPIES_MAX = 4
"""The same for all drains together. Without a limit, the urgent copies would share the network with all others."""


class Kind(Enum):
    """The repairs, the most urgent first. Each value describes a repair of one node or group."""

    ADMIT = "admitting the empty data directory of node {}"
    REBUILD = "rebuilding node {}"
    REPLACE = "moving the replicas of node {} to other nodes"
    DRAIN = "drain node {}"
    SHRINK = "keeping only three voters of group {}"
    SPREAD = "moving replicas off node {} to separate their failure domains"
    ENLARGE = "adding a voter to group {}"
    DELETE = "deleting former replicas on node {}"
    EXPIRE = "removing node {}, which has no replicas and has long been silent"


@dataclass(frozen=True, slots=True)
class Repair:
    kind: Kind
    description: str
    actions: Actions


@dataclass(frozen=True, slots=True)
class Decision:
    """The repairs to start, which change different groups, and why other nodes are not being repaired."""

    repairs: tuple[Repair, ...] = ()
    waiting: tuple[str, ...] = ()
    obstacles: Mapping[NodeId, str] = field(default_factory=dict)
    """For each draining node, why one of its replicas has no target."""


def decide(placement: Placement, survey: Survey, absences: Absences, delays: Delays) -> Decision:
    return Planner(placement, replace(survey, silent=()), absences, delays).decide()


def decide_drains(placement: Placement, survey: Survey) -> Decision:
    """Decide like `decide`, but start no repair."""
    return Planner(placement, replace(survey, silent=()), placement.absences, Delays.of(0)).decide_drains()


def decide_requested(placement: Placement, survey: Survey) -> Decision:
    """Decide only what operators have asked for: the drains, and the number of replicas."""
    return Planner(placement, replace(survey, silent=()), Absences(), Delays.of(0)).decide_requested()


class Planner:
    """Makes one decision."""

    def __init__(self, placement: Placement, survey: Survey, absences: Absences, delays: Delays) -> None:
        self._placement = placement
        self._survey = survey
        self._absences = absences
        self._delays = delays
        self._nodes = {n: node for n, node in sorted(placement.nodes.items()) if node.state is not NodeState.REMOVED}
        self._lagging = {number: survey.lagging_voters(node) for number, node in self._nodes.items()}
        self._lost = {number: survey.lost_voters(node) for number, node in self._nodes.items()}
        sound = frozenset(filter(survey.is_sound, self._nodes))
        hosts = planning.hosts_of(placement, replace(survey, up=sound))
        self._balance = planning.balance_of(placement, survey, hosts, planning.layout_of(placement, survey))
        for move in planning.continuing_moves(placement):
            if move.group in survey.groups and move.from_node not in (0, move.to_node):
                self._balance.occupy(move.group, move.from_node)
        copying = [move for move in placement.moves.values() if move.is_healing and self._is_led(move.group)]
        self._copies_left = COPIES_MAX - len(copying)
        self._draining = {number for number, node in self._nodes.items() if node.state is NodeState.DRAINING}
        self._changed: set[GroupId] = set()
        """The groups for which a change is planned."""
        self._moves: dict[tuple[Kind, int], list[WantedMove]] = defaultdict(list)
        self._repairs: list[Repair] = []
        self._reasons: dict[NodeId, str] = {}
        """For each node that is not being repaired, the first obstacle."""
        self._too_small: dict[GroupId, str] = {}
        """For each group that cannot grow to the number of replicas, the reason."""

    def decide(self) -> Decision:
        groups = self._changeable()
        for number in self._survey.successors:
            self._admit(self._nodes[number])
        degraded = [observed for observed in groups if self._lagging_in(observed)]
        self._shrink_to_count(groups)
        for observed in degraded:
            if observed.group not in self._changed:
                self._restore(observed)
        self._drain()
        self._grow_to_count(groups)
        # A voter that has missed the survey may keep up, but its zone and its machine are unknown.
        staying = self._survey.up - self._draining
        for observed in groups:
            is_left = observed not in degraded and observed.group not in self._changed
            if is_left and staying.issuperset(observed.voter_nodes()):
                self._improve(observed)
        self._delete_former_replicas({observed.group for observed in groups})
        for node in self._nodes.values():
            self._expire(node)
        return self._decision(self._nodes)

    def decide_drains(self) -> Decision:
        self._drain()
        return self._decision(self._draining)

    def decide_requested(self) -> Decision:
        groups = self._changeable()
        self._shrink_to_count(groups)
        self._drain()
        self._grow_to_count(groups)
        if self._placement.replicas:
            self._delete_former_replicas({observed.group for observed in groups})
        return self._decision(self._draining)

    def _decision(self, explained: Collection[NodeId]) -> Decision:
        for (kind, subject), moves in self._moves.items():
            self._record(kind, subject, moves=tuple(moves))
        repairs = sorted(self._repairs, key=lambda repair: list(Kind).index(repair.kind))
        waiting = [self._why_waiting(self._nodes[number]) for number in sorted(explained)]
        waiting += [self._why_too_small()]
        obstacles = {number: reason for number, reason in self._reasons.items() if number in self._draining}
        return Decision(tuple(repairs), tuple(filter(None, waiting)), obstacles)

    # --- what is left alone

    def _is_led(self, group: GroupId) -> bool:
        return group in self._survey.groups and self._survey.groups[group].serving

    def _may_change(self, observed: ObservedGroup) -> bool:
        return self._is_led(observed.group) and observed.settled and self._placement.move_of(observed.group) is None

    def _changeable(self) -> list[ObservedGroup]:
        return [observed for _, observed in sorted(self._survey.groups.items()) if self._may_change(observed)]

    def _stopped_groups_on(self, node: NodeId) -> list[GroupId]:
        """Return the groups without a leader that may have a member on the node, according to any source."""
        survey = self._survey
        places = {(group, one) for group, nodes in survey.last_known.items() for one in nodes}
        places |= {(group, one) for group, observed in survey.groups.items() for one in observed.nodes}
        places |= {(move.group, move.to_node) for move in self._placement.moves.values()}
        return sorted(group for group, one in places if one == node and not self._is_led(group))

    def _is_protected(self, node: NodeId) -> bool:
        return self._nodes[node].state is NodeState.NO_LEADERS

    def _is_due(self, node: NodeId, delay_ms: int) -> bool:
        return self._absences.of(node).lagging_ms >= delay_ms and not self._is_protected(node)

    def _replace_ms(self, node: NodeId) -> int:
        """Another server at a node's address suggests that the node is gone, so it waits only like a wiped one."""
        return self._delays.rebuild_ms if has_lost_address(self._nodes[node]) else self._delays.replace_ms

    # --- groups

    def _lagging_in(self, observed: ObservedGroup) -> list[NodeId]:
        return [node for node in observed.voter_nodes() if observed.group in self._lagging.get(node, ())]

    def _restore(self, observed: ObservedGroup) -> None:
        """Give a group that has lagging voters one healthy voter more, or else drop them."""
        lagging = self._lagging_in(observed)
        if any(self._rebuild(observed, node) for node in lagging):
            return
        if not (due := [node for node in lagging if self._is_due(node, self._replace_ms(node))]):
            return
        # A node that has failed recently may fail again, but even it is better than no replica.
        for targets in (self._targets(observed, steady=True), self._targets(observed, steady=False)):
            if best := self._balance.best_move(observed.group, due, targets):
                self._move(Kind.REPLACE, observed, *best[1:])
                return
        healthy = tuple(node for node in observed.voter_nodes() if node not in lagging)
        if due == lagging and len(healthy) >= REPLICAS_MIN and self._balance.may_shrink(observed.voter_nodes()):
            self._shrink(observed, self._kept(healthy))
        else:
            self._reasons = dict.fromkeys(due, self._why_no_target(observed)) | self._reasons

    def _rebuild(self, observed: ObservedGroup, node: NodeId) -> bool:
        """Recreate a voter on its own node, whose new data directory lacks it. Return whether that is planned."""
        is_lost = observed.group in self._lost[node]
        if not is_lost or not self._may_receive(observed, node) or not self._is_due(node, self._delays.rebuild_ms):
            return False
        try:
            planning.check_room(self._placement, self._survey, node, [observed.group])
        except Refusal as refusal:
            self._reasons.setdefault(node, refusal.message)
            return False
        self._move(Kind.REBUILD, observed, node, node)
        return True

    def _drain(self) -> None:
        """Move one voter of each group off the draining nodes, beginning with the groups that depend on them."""
        balance, copies_left = self._balance, self._drain_copies_left()
        unsteady = {node for node in self._nodes if not self._is_steady(node)}
        for group in balance.groups_to_drain():
            observed = self._survey.groups[group]
            leaving = sorted(self._draining.intersection(observed.voter_nodes()))
            if not leaving or group in self._changed or not self._may_change(observed):
                continue
            lagging = self._lagging_in(observed)
            if kept := balance.shrunk_for_drain(group, lagging):
                self._shrink(observed, kept, Kind.DRAIN)
            elif copies_left > 0:
                free = [node for node in balance.targets if not observed.at(node)]
                targets = [node for node in free if self._survey.leader_reaches(observed, node)]
                if move := balance.draining_move(group, targets, lagging=lagging, unsteady=unsteady):
                    self._add_move(Kind.DRAIN, observed, *move)
                    copies_left -= 1
                else:
                    self._reasons = dict.fromkeys(leaving, self._why_no_target(observed)) | self._reasons

    def _drain_copies_left(self) -> int:
        moves = [move for move in planning.continuing_moves(self._placement) if move.from_node in self._draining]
        return DRAIN_COPIES_MAX - sum(self._is_led(move.group) and move.to_node in self._survey.up for move in moves)

    def _shrink_to_count(self, groups: Sequence[ObservedGroup]) -> None:
        """Drop the voters beyond the number that an operator has set, beginning with those that do not keep up."""
        for observed in groups:
            voters, lagging = observed.voter_nodes(), self._lagging_in(observed)
            healthy = [node for node in voters if node in self._survey.up and node not in lagging]
            if 0 < self._placement.replicas < len(voters) and len(healthy) >= self._placement.replicas:
                self._shrink(observed, self._balance.shrunk(voters, keep=healthy))

    def _grow_to_count(self, groups: Sequence[ObservedGroup]) -> None:
        """Add a voter to each group that can reach the number that an operator has set.

        Four voters in three zones do not survive the loss of each zone. The groups that have four therefore come first.
        """
        for observed in sorted(groups, key=lambda observed: -len(observed.configuration.voters)):
            group, missing = observed.group, self._placement.replicas - len(observed.configuration.voters)
            if missing <= 0 or group in self._changed:
                continue
            free = self._targets(observed, steady=True)
            targets = [node for node in free if self._balance.fits(group, node)]
            if len(targets) >= missing and (best := self._balance.best_move(group, (0,), targets)):
                self._move(Kind.ENLARGE, observed, *best[1:])
            elif len(free) >= missing:
                self._too_small[group] = self._no_room(group, [node for node in free if node not in targets])
            else:
                self._too_small[group] = "too few other nodes are up and have stayed healthy; add a server"

    def _improve(self, observed: ObservedGroup) -> None:
        """Make a group whose voters all keep up survive more failures."""
        group, voters, balance = observed.group, observed.voter_nodes(), self._balance
        targets = self._targets(observed, steady=True)
        sources = [node for node in voters if not self._is_protected(node)]
        # A spare that keeps crashing must not count while it runs, or the size would change with each crash.
        spares = [node for node in balance.targets if self._is_steady(node) and balance.fits(group, node)]
        size = self._restored_size(observed, [node for node in balance.targets if node in voters or node in spares])
        if spreading := balance.spreading_move(group, sources, targets):
            self._move(Kind.SPREAD, observed, *spreading)
        elif len(voters) < size <= min(REPLICAS_MIN, len(voters) + len(targets)) and (
            best := balance.best_move(group, (0,), targets)
        ):
            self._move(Kind.ENLARGE, observed, *best[1:])
        elif len(voters) > size and balance.crowding(kept := self._kept(voters)) < balance.crowding(voters):
            self._shrink(observed, kept)

    def _restored_size(self, observed: ObservedGroup, usable: Sequence[NodeId]) -> int:
        """On a single machine, more voters protect against little, so a group there grows only on request."""
        size = self._balance.among(usable).size(observed.group)
        may_grow = self._balance.has_domains and size >= REPLICAS_MIN
        return size if may_grow else min(size, len(observed.configuration.voters))

    def _may_receive(self, observed: ObservedGroup, node: NodeId) -> bool:
        is_usable = node in self._balance.targets and not self._is_protected(node)
        # A node reports only to the peers of the replicas that it has, so a leader takes a rebuilt node for silent.
        return is_usable and (self._survey.leader_reaches(observed, node) or bool(self._lost[node]))

    def _targets(self, observed: ObservedGroup, *, steady: bool) -> list[NodeId]:
        """Return the nodes that may get a new replica of the group."""
        free = [node for node in self._nodes if not observed.at(node) and self._may_receive(observed, node)]
        return [node for node in free if not steady or self._is_steady(node)]

    def _is_steady(self, node: NodeId) -> bool:
        """Return whether the node has no recent absence."""
        return not self._absences.of(node).lagging_ms

    def _kept(self, voters: Voters) -> Voters:
        return self._balance.shrunk(voters, keep=list(filter(self._is_protected, voters)))

    def _move(self, kind: Kind, observed: ObservedGroup, source: NodeId, target: NodeId) -> None:
        """Plan a move, unless enough copies are in progress. `source` is 0 for an additional voter."""
        if self._copies_left > 0:
            self._copies_left -= 1
            self._add_move(kind, observed, source, target)

    def _add_move(self, kind: Kind, observed: ObservedGroup, source: NodeId, target: NodeId) -> None:
        self._changed.add(observed.group)
        if source != target:
            self._balance.count(observed.group, source, target)
        old, uuid = (observed.voter_at(source), self._nodes[source].node_uuid) if source else (0, b"")
        self._moves[kind, source or observed.group].append(planning.wanted_move(observed, old, source, uuid, target))

    def _shrink(self, observed: ObservedGroup, kept: Voters, kind: Kind = Kind.SHRINK) -> None:
        self._changed.add(observed.group)
        actions = Actions(regroups=(planning.regroup(observed, kept),))
        self._repairs.append(Repair(kind, f"{Kind.SHRINK.value.format(observed.group)}, on {nodes_of(kept)}", actions))

    def _delete_former_replicas(self, groups: Collection[GroupId]) -> None:
        """Delete the replicas that a group dropped while their nodes were away. A move deletes its own."""
        recorded = {(one.group, one.replica) for one in self._placement.leftovers}
        for stray in planning.strays(self._placement, self._survey):
            if stray.group in groups and (stray.group, stray.replica) not in recorded:
                actions = Actions(strays=(stray,))
                self._repairs.append(Repair(Kind.DELETE, Kind.DELETE.value.format(stray.node), actions))

    # --- nodes

    def _admit(self, node: NodeRecord) -> None:
        """Accept a wiped server with `--node` in place of its silent directory, which is then excluded for good."""
        if self._absences.of(node.node).wiped_ms < self._delays.rebuild_ms or self._is_protected(node.node):
            return
        if not self._stopped_groups_on(node.node):
            uuid = self._survey.successors[node.node].node_uuid
            self._record(Kind.ADMIT, node.node, nodes=(replace(node, node_uuid=uuid),))

    def _expire(self, node: NodeRecord) -> None:
        number, survey = node.node, self._survey
        is_gone = number not in survey.up and not any(number in peers for peers in survey.connected.values())
        if not node.expires or not is_gone or not self._is_due(number, self._delays.expire_ms):
            return
        if number not in planning.hosted(self._placement, survey) and not self._stopped_groups_on(number):
            self._record(Kind.EXPIRE, number, nodes=(replace(node, state=NodeState.REMOVED),))

    def _record(
        self, kind: Kind, subject: int, *, nodes: tuple[NodeRecord, ...] = (), moves: tuple[WantedMove, ...] = ()
    ) -> None:
        description = kind.value.format(subject)
        why = description if kind is Kind.DRAIN else HEALING + description
        self._repairs.append(Repair(kind, description, Actions(Reshape(why, nodes, moves))))

    # --- explanations, which change no decision

    def _why_waiting(self, node: NodeRecord) -> str:
        """Return why a node with lagging voters is not being repaired, or "" if it is or if its fault is brief."""
        number, survey = node.node, self._survey
        if number in self._draining:
            return self._why_not_drained(number)
        unattended = [group for group in self._lagging[number] if self._placement.move_of(group) is None]
        if not unattended or not (self._is_protected(number) or self._is_due(number, self._delays.rebuild_ms)):
            return ""
        if self._is_protected(number):
            reason = f"its maintenance has not ended (paramserver node drain {number} --undo)"
        elif stopped := self._stopped_groups_on(number):
            reason = f"group {stopped[0]} has no leader"
        elif number in self._reasons:
            reason = self._reasons[number]
        elif not self._is_due(number, self._replace_ms(number)) and not self._lost[number]:
            reason = f"its replicas move only after --heal-after ({self._delays.replace_ms / 1000:g} s)"
        else:
            return ""
        fault = "does not keep up" if number in survey.up else "does not respond"
        if number in survey.successors:
            fault = "has an empty data directory"
        return f"node {number} {fault}, and healing waits: {reason}"

    def _why_not_drained(self, number: NodeId) -> str:
        reason = self._reasons.get(number, "")
        # A drain transfers leaderships, so a group without a leader is reported only once the node has failed.
        if number not in self._survey.up and (stopped := self._stopped_groups_on(number)):
            reason = f"group {stopped[0]} has no leader"
        return reason and f"node {number} is draining, and healing waits: {reason}"

    def _why_no_target(self, observed: ObservedGroup) -> str:
        if free := self._targets(observed, steady=False):
            return self._no_room(observed.group, free)
        return "no other node can take its replicas; restart it, or add a node"

    def _no_room(self, group: GroupId, nodes: Sequence[NodeId]) -> str:
        return planning.no_room(self._survey, self._balance.used, self._balance.on_disk, group, nodes).message

    def _why_too_small(self) -> str:
        if not (groups := sorted(self._too_small)):
            return ""
        subject = f"group{'s' * (len(groups) > 1)} {planning.listed(groups)}"
        return f"{subject} cannot grow to {self._placement.replicas} replicas yet: {self._too_small[groups[0]]}"
