"""Calculates how safe each group could be, from the machines as they really are. It shares no code with the planner.

It tries every set of machines, whereas the planner makes one move at a time from what the servers report.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from itertools import combinations, product
from typing import NamedTuple

from paramserver.consensus.core.configuration import node_of
from paramserver.consensus.core.interface import Configuration, GroupId, NodeId
from paramserver.lab.simulation.unattended.machines import Machine
from paramserver.lab.simulation.unattended.world import World
from paramserver.server.shard.machine.machine import ShardMachine

REPLICAS, LARGE_GROUP = 3, 5


@dataclass
class Conditions:
    """What the script has done to machines that still run."""

    failing: set[Machine] = field(default_factory=set)
    """These cannot keep up, so healing must replace them."""
    doubtful: set[Machine] = field(default_factory=set)
    """These are impaired, but may keep up. It is right both to keep and to replace them, unless they report that they
    are unfit.
    """
    in_maintenance: dict[NodeId, Machine] = field(default_factory=dict)
    replicas: int = 0
    """The number of replicas that the script has set, or 0."""

    def must_replace(self, machine: Machine) -> bool:
        return machine in self.failing or (machine in self.doubtful and is_unfit(machine))


def is_unfit(machine: Machine) -> bool:
    return machine.server is None or not machine.server.runtime.fitness.verdict.awaited


def holds_model(world: World, group: GroupId) -> bool:
    leader = world.leader(group)
    state = None if leader is None else leader.parts.groups.hosted[group].machine
    return isinstance(state, ShardMachine) and bool(state.shards)


class Safety(NamedTuple):
    survives_a_zone: bool
    survives_a_machine: bool
    lost_servers: int
    """How many of its servers the group may lose."""

    def is_at_least(self, other: Safety) -> bool:
        return all(mine >= theirs for mine, theirs in zip(self, other, strict=True))

    def with_replicas(self, replicas: int) -> Safety:
        """Return how much of this safety a group must keep with that number of replicas.

        Five voters may have to share a zone or a machine where three did not. `Oracle.shortfall` judges their places.
        """
        kept = self._replace(lost_servers=min(self.lost_servers, replicas // 2))
        return kept._replace(survives_a_zone=False, survives_a_machine=False) if replicas > REPLICAS else kept


def safety_of(machines: Collection[Machine]) -> Safety:
    spare = (len(machines) - 1) // 2
    zones = Counter(machine.config.zone for machine in machines)
    hosts = Counter(machine.config.machine for machine in machines)
    return Safety(max(zones.values()) <= spare, max(hosts.values()) <= spare, spare)


def crowding_of(machines: Collection[Machine]) -> tuple[int, ...]:
    """Return how many voters are too many in their zones, and on their machines. Fewer need not be safer yet."""
    allowed = max(1, (len(machines) - 1) // 2)
    zones = Counter(machine.config.zone or machine.config.machine for machine in machines)
    hosts = Counter(machine.config.machine for machine in machines)
    return tuple(sum(max(0, voters - allowed) for voters in domains.values()) for domains in (zones, hosts))


def _can_reach(wanted: int, voters: int, healthy: int, free: int) -> bool:
    """Return whether a group could shrink to the wanted number of healthy voters, or grow to that number."""
    return 0 < wanted <= healthy if voters > wanted else voters < wanted <= voters + free


class Oracle:
    def __init__(self, world: World, conditions: Conditions) -> None:
        self._world = world
        self._conditions = conditions

    def sound(self) -> list[Machine]:
        """Return the machines that run without any fault."""
        faulty = self._conditions.failing | self._conditions.doubtful
        return [machine for machine in self._world.nodes.values() if machine.running and machine not in faulty]

    def healthy_voters(self, group: GroupId) -> list[Machine]:
        configuration = self._world.configuration(group)
        machines = (self._world.machine_of(group, voter) for voter in (configuration.voters if configuration else ()))
        return [machine for machine in machines if machine is not None and not self._conditions.must_replace(machine)]

    def lagging_nodes(self, group: GroupId) -> list[NodeId]:
        """Return the numbers of the nodes whose voters do not run, or run on a failing machine."""
        if (configuration := self._world.configuration(group)) is None:
            return []
        healthy = self.healthy_voters(group)
        lagging = [voter for voter in configuration.voters if self._world.machine_of(group, voter) not in healthy]
        return [node_of(configuration, voter) or voter for voter in lagging]

    def survives_loss_of(self, machines: Collection[Machine]) -> bool:
        """Return whether every group keeps a sound majority, in its present form and after its current move."""
        left, placement = set(self.sound()) - set(machines), self._world.placement()
        for group in self._world.groups:
            if placement is None or (configuration := self._world.configuration(group)) is None:
                return False
            forms = [configuration.voters, configuration.outgoing]
            if (move := placement.move_of(group)) is not None:
                forms.append(tuple({*configuration.voters, move.replica} - {move.old}))
            for voters in filter(None, forms):
                if 2 * sum(self._world.machine_of(group, voter) in left for voter in voters) <= len(voters):
                    return False
        return True

    def shortfall(self) -> str:
        """Return the first thing that healing could still achieve, or "" if there is none."""
        return next(self._shortfalls(), "")

    def _shortfalls(self) -> Iterator[str]:
        world = self._world
        if (placement := world.placement()) is None:
            yield "the metadata group has no leader"
            return
        yield from (f"group {move.group} is still moving ({move.why})" for move in placement.moves.values())
        protected = self._conditions.in_maintenance.values()
        for machine in self.sound():
            server = world.servers().get(machine)
            if machine not in protected and (server is None or not server.is_ready or server.parts.hosting.removed):
                yield f"the server on machine {machine.node} is not ready"
        for group in world.groups:
            if (
                (configuration := world.configuration(group)) is None
                or configuration.outgoing
                or configuration.learners
            ):
                yield f"group {group} has no leader, or is changing its members"
            else:
                yield from self._shortfalls_of(group, configuration)

    def _shortfalls_of(self, group: GroupId, configuration: Configuration) -> Iterator[str]:
        healthy, protected = self.healthy_voters(group), self._conditions.in_maintenance
        wanted = self._conditions.replicas
        free = [one for one in self.sound() if one not in healthy and one not in protected.values()]
        yield from (
            f"machine {one.node} keeps a former replica of group {group}" for one in free if group in one.handles
        )
        free = [machine for machine in free if self.has_room(machine, group)]
        where = f"group {group} is on machines {[machine.node for machine in healthy]}"
        if _can_reach(wanted, len(configuration.voters), len(healthy), len(free)):
            yield f"{where}, although it could have {wanted} voters"
        if lagging := self.lagging_nodes(group):
            due = [node for node in lagging if node not in protected]
            if due and free:
                yield f"{where}, although machine {free[0].node} could replace node {due[0]}"
            if due == lagging and len(healthy) >= REPLICAS and len(configuration.voters) != wanted:
                yield f"{where}, and keeps the useless voters of nodes {due}"
        elif all(map(self._conditions.must_replace, self._conditions.doubtful)):
            yield from (f"{where}, although {better}" for better in self._improvements(healthy, free))

    def _improvements(self, healthy: list[Machine], free: list[Machine]) -> Iterator[str]:
        """Describe the better places for a group whose voters all keep up."""
        protected, wanted = self._conditions.in_maintenance, self._conditions.replicas
        present, fixed = safety_of(healthy), [machine for machine in healthy if machine in protected.values()]
        for size in sorted({len(healthy), wanted if len(healthy) == wanted else REPLICAS}):
            for machines in combinations(healthy + free, size):
                if safety_of(machines) > present and all(machine in machines for machine in fixed):
                    yield f"it would be safer on {[machine.node for machine in machines]}"
        for old, new in product(healthy, free):
            if old not in fixed and crowding_of({*healthy, new} - {old}) < crowding_of(healthy):
                yield f"it would be less crowded with {new.node} instead of {old.node}"

    def has_room(self, machine: Machine, group: GroupId) -> bool:
        """A small server can receive a replica only while the group holds no part of a model."""
        return not (machine.memory and holds_model(self._world, group))
