"""Chooses the nodes for each Raft group's voters, and each group's preferred leader. This module does no I/O.

A rebalance proceeds in rounds, and each round changes a group at most once. The goals, in order of priority, are to
reduce:

1. surplus voters,
2. voters on nodes that are being drained,
3. missing voters,
4. voters that share a zone, and then voters that share a machine,
5. bytes in excess of a node's memory,
6. the imbalance of bytes, and then the imbalance of leaders.

Each round improves one goal without harming a goal of higher priority. A rebalance therefore terminates, and can be
resumed without a stored plan. When a replica moves off a node, the freed memory is not used until the next round. The
changes of one round are therefore safe in any order.

Healing and drains pursue the same goals up to the fourth, with the same methods, so none undoes another's work.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Collection, Iterable, Mapping, Sequence
from copy import copy
from functools import cache
from itertools import combinations, permutations
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, NodeId
from paramserver.server.catalogue.bootstrap import CATALOGUE_GROUP, REPLICA_COUNTS, REPLICAS_MIN

GROUP_BYTES = 64 << 20
"""This is added to the size of each data group when loads are compared, so that empty groups spread evenly too."""
UNLIMITED = 1 << 62
ZONE_WEIGHT = max(REPLICA_COUNTS)
"""Separating two voters by zone outweighs any separation by machine."""

Voters: TypeAlias = tuple[NodeId, ...]
"""The nodes of a group's voters. The first one is the preferred leader."""
Layout: TypeAlias = Mapping[GroupId, Voters]


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeCapacity:
    """A node as the balancer sees it.

    `room` is how many bytes of state the node can hold in memory, and `disk_room` how many bytes of snapshots its
    volume allows. `receives` means that the node may get more replicas, and `leaving` that all its replicas must move
    elsewhere. `leads` means that the node may lead groups. `machine` is equal for the nodes of one machine, or empty.
    """

    zone: str = ""
    machine: str = ""
    room: int = UNLIMITED
    disk_room: int = UNLIMITED
    receives: bool = True
    up: bool = True
    leaving: bool = False
    leads: bool = True


def rounds(
    hosts: Mapping[NodeId, NodeCapacity],
    layout: Layout,
    sizes: Mapping[GroupId, int],
    stored: Mapping[GroupId, int] | None = None,
    *,
    replicas: int = REPLICAS_MIN,
    drain_only: bool = False,
) -> list[Layout]:
    """Plan all rounds, and return the changed groups of each round with their new voters.

    `sizes` gives the bytes of one replica of each group in memory, and `stored` those in its snapshot. `replicas`
    is the cluster's number of replicas per group.
    """
    found: list[Layout] = []
    while changes := Balance(hosts, layout, sizes, stored, replicas).next_round(drain_only=drain_only):
        found.append(changes)
        layout = {**layout, **changes}
    return found


class Balance:
    """Plans one round, and tracks how its moves change the load of each node."""

    def __init__(
        self,
        hosts: Mapping[NodeId, NodeCapacity],
        layout: Layout,
        sizes: Mapping[GroupId, int],
        stored: Mapping[GroupId, int] | None = None,
        replicas: int = REPLICAS_MIN,
    ) -> None:
        self._replicas = replicas
        self._hosts = hosts
        self._layout = layout
        self._sizes = {group: sizes.get(group, 0) for group in layout}
        self._stored = Counter(stored)
        self._weights = {group: size + GROUP_BYTES if group else 0 for group, size in self._sizes.items()}
        self._has_machines = len({host.machine for host in hosts.values()} - {""}) > 1
        """On a single machine, no placement survives its loss, so each node counts as a machine of its own."""
        self._machines = {
            node: f"{host.zone}/{host.machine}" if host.machine and self._has_machines else f"#{node}"
            for node, host in hosts.items()
        }
        self._zones = {node: host.zone or self._machines[node] for node, host in hosts.items()}
        """The largest failure domain of each node. Without a zone, that is its machine."""
        self.targets = [node for node, host in sorted(hosts.items()) if host.up and not host.leaving]
        """The nodes that can receive replicas."""
        self.used: Counter[NodeId] = Counter()
        """The bytes on each node, including replicas that move away in this round."""
        self.on_disk: Counter[NodeId] = Counter()
        """The same for the bytes in snapshots."""
        self._kept: Counter[NodeId] = Counter()
        self._load: Counter[NodeId] = Counter()
        for group, voters in layout.items():
            for node in voters:
                self.count(group, 0, node)

    # --- failure domains

    def crowding(self, voters: Collection[NodeId]) -> int:
        """Return 0 if the group survives the loss of any one zone or machine, and more the further it is from that.

        For example, voters in the zones (a, a, b) are crowded, and voters in (a, a, b, b, c) are not.
        """
        zones, machines = ([domains[node] for node in voters] for domains in (self._zones, self._machines))
        return ZONE_WEIGHT * _excess(zones) + _excess(machines)

    def depends_on_a_zone(self, voters: Iterable[NodeId]) -> bool:
        """Return whether the loss of one labeled zone would stop the group."""
        return _excess([self._hosts[node].zone or f"#{node}" for node in voters]) > 0

    def describe_domain(self, node: NodeId) -> str:
        zone = self._hosts[node].zone
        return f"zone {zone}" if zone else f"the machine of node {node}"

    def describe_fullest_domain(self, voters: Voters) -> str:
        zones = [self._zones[node] for node in voters]
        return self.describe_domain(max(voters, key=lambda node: zones.count(self._zones[node])))

    def can_spread(self, voters: int) -> bool:
        """Return whether this many voters can be placed on `targets` so that the group survives the loss of any one
        zone.
        """
        return _can_spread([self._zones[node] for node in self.targets], voters)

    def among(self, targets: Iterable[NodeId]) -> Balance:
        """Return a view in which only these nodes can receive replicas."""
        view = copy(self)
        view.targets = list(targets)
        return view

    # --- one group

    def count(self, group: GroupId, source: NodeId, target: NodeId) -> None:
        """Account for a move. `source` is 0 for an additional replica."""
        self.occupy(group, target)
        for node, sign in ((source, -1), (target, 1)):
            self._kept[node] += sign * self._sizes[group]
            self._load[node] += sign * self._weights[group]

    def occupy(self, group: GroupId, node: NodeId) -> None:
        """Account for the room that a replica takes, even if it is about to move away."""
        self.used[node] += self._sizes[group]
        self.on_disk[node] += self._stored[group]

    def fits(self, group: GroupId, node: NodeId) -> bool:
        host, size, stored = self._hosts[node], self._sizes[group], self._stored[group]
        in_memory = not size or self.used[node] + size <= host.room
        on_disk = not stored or self.on_disk[node] + stored <= host.disk_room
        return in_memory and on_disk and host.receives

    def best_move(
        self, group: GroupId, sources: Sequence[NodeId], targets: Sequence[NodeId] | None = None
    ) -> tuple[int, NodeId, NodeId] | None:
        """Return (resulting crowding, source, target) for the best move that fits, or None if none fits."""
        voters = self._layout[group]
        options = (
            (self.crowding(_moved(voters, source, target)), self._load[target] - self._load[source], source, target)
            for target in (self.targets if targets is None else targets)
            if target not in voters and self.fits(group, target)
            for source in sources
        )
        best = min(options, default=None)
        return None if best is None else (best[0], best[2], best[3])

    def spreading_move(
        self, group: GroupId, sources: Sequence[NodeId], targets: Sequence[NodeId] | None = None
    ) -> tuple[NodeId, NodeId] | None:
        """Return (source, target) for the best move that makes the group less crowded, or None."""
        crowding = self.crowding(self._layout[group])
        best = self.best_move(group, sources, targets) if crowding else None
        return best[1:] if best is not None and best[0] < crowding else None

    def shrunk(self, voters: Voters, *, keep: Collection[NodeId] = ()) -> Voters:
        """Choose the three voters to keep when a group shrinks, including those in `keep` if possible.

        The other voters are removed in a single change, so that the group does not pass through a state with four
        voters. With four voters in three zones, one zone holds two of them, and losing that zone would cost the quorum.
        """

        def faults(kept: Voters) -> tuple[int, ...]:
            leaving = sum(self._hosts[node].leaving for node in kept)
            down = sum(not self._hosts[node].up for node in kept)
            endangers = self._shortfall(kept) > 0 and not self._shortfall(voters)
            return len(set(keep) - set(kept)), down, endangers, self.crowding(kept), leaving

        return min(combinations(voters, REPLICAS_MIN), key=faults)

    def may_shrink(self, voters: Voters) -> bool:
        """Return whether three voters may replace these, which are too many or are halfway to five."""
        return len(voters) > REPLICAS_MIN and len(voters) != self._replicas

    def size(self, group: GroupId) -> int:
        """Return the number of voters that the group should have.

        If the nodes are too few for the cluster's setting, a group keeps a full set of voters. It does not grow to
        four, which would survive no more failures than three.
        """
        present, usable = len(self._layout[group]), len(self.targets)
        if usable >= self._replicas:
            return self._replicas
        return present if present >= self._replicas or present > usable else min(usable, REPLICAS_MIN)

    @property
    def has_domains(self) -> bool:
        """Whether the nodes are on several machines or in several zones."""
        return self._has_machines or len({host.zone for host in self._hosts.values()} - {""}) > 1

    def _change(self, group: GroupId, *, drain_only: bool) -> Voters:
        voters, size = self._layout[group], self.size(group)
        if len(voters) > size and not drain_only:
            return self.shrunk(voters)
        if any(self._hosts[node].leaving for node in voters):
            if kept := self.shrunk_for_drain(group):
                return kept
            move = self.draining_move(group)
        else:
            move = self._repair(group, size) or self._even_out(group)
        if move is None:
            return voters
        self.count(group, *move)
        return _moved(voters, *move)

    def _repair(self, group: GroupId, size: int) -> tuple[NodeId, NodeId] | None:
        """Find a move that separates crowded voters, adds a missing voter, or relieves a node that is too full."""
        voters = self._layout[group]
        crowding = self.crowding(voters)
        if spreading := self.spreading_move(group, voters):
            return spreading
        if len(voters) < size and (best := self.best_move(group, (0,))):
            return best[1:]
        full = [node for node in voters if self._sizes[group] and self._kept[node] > self._hosts[node].room]
        if full and (best := self.best_move(group, full)) and best[0] <= crowding:
            return best[1:]
        return None

    def _even_out(self, group: GroupId) -> tuple[NodeId, NodeId] | None:
        voters, weight = self._layout[group], self._weights[group]
        crowding = self.crowding(voters)
        gaps = (
            (self._load[target] - self._load[source], source, target)
            for target in self.targets
            if weight and target not in voters and self.fits(group, target)
            for source in voters
        )
        for gap, source, target in sorted(gaps):
            if -gap < weight * 5 // 4:  # A smaller gain is not worth copying the replica.
                break
            if self.crowding(_moved(voters, source, target)) <= crowding:
                return source, target
        return None

    # --- drains

    def groups_to_drain(self) -> list[GroupId]:
        """Return the groups with voters on leaving nodes.

        The groups that would lose their majority with these nodes come first. Among them, the metadata group leads,
        because no other group can be repaired without it. The groups that the fewest moves can save follow.
        """

        def urgency(group: GroupId) -> tuple[int, ...]:
            shortfall = self._shortfall(self._layout[group])
            return not shortfall, group != CATALOGUE_GROUP, shortfall, -self._weights[group], group

        held = [group for group, voters in self._layout.items() if any(self._hosts[node].leaving for node in voters)]
        return sorted(held, key=urgency)

    def shrunk_for_drain(self, group: GroupId, lagging: Collection[NodeId] = ()) -> Voters:
        """Return the three voters to keep if the remaining nodes or zones are too few for more, or else nothing."""
        voters = self._layout[group]
        if not self.may_shrink(voters) or len(self.targets) < REPLICAS_MIN:
            return ()
        free = sum(node not in voters and self.fits(group, node) for node in self.targets)
        lacks_nodes = free < sum(self._hosts[node].leaving for node in voters)
        lacks_zones = self.can_spread(REPLICAS_MIN) and not self.can_spread(len(voters))
        healthy = {node for node in voters if self._hosts[node].up and node not in lagging}
        is_due = (lacks_nodes or lacks_zones) and len(healthy) >= REPLICAS_MIN
        return self.shrunk(voters, keep=healthy) if is_due else ()

    def draining_move(
        self,
        group: GroupId,
        targets: Sequence[NodeId] | None = None,
        *,
        lagging: Collection[NodeId] = (),
        unsteady: Collection[NodeId] = (),
    ) -> tuple[NodeId, NodeId] | None:
        """Return (source, target) for the best move off a leaving node, or None if no target has room.

        Even a crowded zone is better than a node that leaves. So is a node that is in maintenance or `unsteady`, but
        such a node is chosen only if no other target is as good.
        """
        leaving = [node for node in self._layout[group] if self._hosts[node].leaving]
        # Move failing voters first, because each of them brings the group one failure closer to losing its quorum.
        sources = [node for node in leaving if not self._hosts[node].up or node in lagging] or leaving
        targets = self.targets if targets is None else targets
        reliable = [node for node in targets if self._hosts[node].leads and node not in unsteady]
        options = filter(None, (self.best_move(group, sources, some) for some in (reliable, targets)))
        best = min(options, key=lambda option: option[0], default=None)
        return None if best is None else best[1:]

    def _shortfall(self, voters: Voters) -> int:
        """Return how many voters a majority would lack without the nodes that leave or are down."""
        staying = sum(self._hosts[node].up and not self._hosts[node].leaving for node in voters)
        return max(0, len(voters) // 2 + 1 - staying)

    # --- all groups

    def next_round(self, *, drain_only: bool) -> Layout:
        """Return the groups to change next, with their new voters. Leaders are balanced once no replica has to move."""
        changes = {}
        heaviest_first = sorted(self._layout, key=lambda group: (-self._weights[group], group))
        for group in self.groups_to_drain() if drain_only else heaviest_first:
            if (voters := self._change(group, drain_only=drain_only)) != self._layout[group]:
                changes[group] = voters
        return changes if changes or drain_only else self._relayed() or self._reordered()

    def _relayed(self) -> Layout:
        """Find pairs of moves that shift load from a busy node to an idle node through a third node.

        This helps when every direct move would put too many of a group's voters in one zone.
        """
        changes: dict[GroupId, Voters] = {}
        held = {node: [group for group, on in self._layout.items() if group and node in on] for node in self.targets}

        @cache
        def movable(source: NodeId, target: NodeId) -> list[GroupId]:
            return [
                group
                for group in held[source]
                if target not in (voters := self._layout[group])
                and self.crowding(_moved(voters, source, target)) <= self.crowding(voters)
            ]

        def first(source: NodeId, target: NodeId, other: GroupId = 0) -> GroupId:
            free = (group for group in movable(source, target) if group not in changes and group != other)
            return next((group for group in free if self.fits(group, target)), 0)

        for busy, idle in permutations(self.targets, 2):
            lightest = min((self._weights[group] for group in held[busy]), default=UNLIMITED)
            if self._load[busy] - self._load[idle] < lightest * 5 // 4:
                continue
            for via in self.targets:
                if via in (busy, idle) or not (one := first(busy, via)) or not (two := first(via, idle, one)):
                    continue
                sent, passed = self._weights[one], self._weights[two]
                deltas = ((busy, -sent), (via, sent - passed), (idle, passed))
                if sum(delta * (2 * self._load[node] + delta) for node, delta in deltas) < -(sent**2) // 2:
                    for group, source, target in ((one, busy, via), (two, via, idle)):
                        self.count(group, source, target)
                        changes[group] = _moved(self._layout[group], source, target)
                    break
        return changes

    def _reordered(self) -> Layout:
        eligible = {
            group: [node for node in voters if node in self.targets and self._hosts[node].leads] or [voters[0]]
            for group, voters in sorted(self._layout.items())
            if group != CATALOGUE_GROUP
        }
        leaders = {group: nodes[0] for group, nodes in eligible.items()}
        while chain := self._better_leaders(leaders, eligible):
            leaders |= chain
        return {
            group: (leader, *(node for node in self._layout[group] if node != leader))
            for group, leader in leaders.items()
            if leader != self._layout[group][0]
        }

    def _better_leaders(
        self, leaders: Mapping[GroupId, NodeId], eligible: Mapping[GroupId, Sequence[NodeId]]
    ) -> dict[GroupId, NodeId]:
        """Find leadership transfers that lower the sum of the squared loads.

        A busy node often shares no group with an idle one, so this searches for a chain in which each node passes one
        group to the next.
        """
        led: dict[NodeId, list[GroupId]] = {node: [] for node in self._hosts}
        for group, node in leaders.items():
            led[node].append(group)
        load = {node: sum(self._weights[group] for group in groups) for node, groups in led.items()}
        for start in sorted(load, key=lambda node: (-load[node], node)):
            # Each queue entry describes a partial chain: its last node, the weight of the group that this node
            # receives, the total change in the squared loads of the earlier nodes, and the transfers so far.
            queue: deque[tuple[NodeId, int, int, dict[GroupId, NodeId]]] = deque([(start, 0, 0, {})])
            seen = {start}
            while queue:
                node, received, before, chain = queue.popleft()
                for group in led[node]:
                    weight = self._weights[group]
                    cost = before + (load[node] + received - weight) ** 2 - load[node] ** 2
                    for other in eligible[group]:
                        if other == start or other in chain.values():
                            continue
                        if cost + (load[other] + weight) ** 2 - load[other] ** 2 < -(weight**2) // 4:
                            return {**chain, group: other}
                        if other not in seen:
                            seen.add(other)
                            queue.append((other, weight, cost, {**chain, group: other}))
        return {}


def _excess(domains: Sequence[str]) -> int:
    """Given the failure domain of each voter, return how many voters must move for no domain to hold a majority."""
    return sum(max(0, domains.count(domain) - _per_zone(len(domains))) for domain in set(domains))


def _can_spread(domains: Sequence[str], voters: int) -> bool:
    """Given the failure domain of each node, return whether this many voters can survive the loss of any domain."""
    return sum(min(nodes, _per_zone(voters)) for nodes in Counter(domains).values()) >= voters


def _per_zone(voters: int) -> int:
    """Return the maximum number of a group's voters that one zone may hold."""
    return max(1, (voters - 1) // 2)


def _moved(voters: Voters, source: NodeId, target: NodeId) -> Voters:
    return tuple(target if node == source else node for node in voters) if source else (*voters, target)
