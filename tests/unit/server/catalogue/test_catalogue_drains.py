"""Drains are recorded at once, and the planner of healing works them off together (I10 drains)."""

import asyncio
import random
from collections import Counter
from dataclasses import replace

import pytest

from paramserver.common.errors import Refusal
from paramserver.consensus.core.interface import Configuration
from paramserver.server.catalogue.models.footprint import PROCESS_BYTES
from paramserver.server.catalogue.placement import draining, healing, planning, records
from paramserver.server.catalogue.placement.absences import Delays
from paramserver.server.catalogue.placement.administration import DrainNode, MoveReplica
from paramserver.server.catalogue.placement.facts import Absences
from paramserver.server.catalogue.placement.observations import ObservedGroup, Survey
from paramserver.server.catalogue.placement.rebalancing import Rebalance
from paramserver.server.catalogue.placement.records import Placement
from paramserver.server.catalogue.state import NodeRecord, NodeState
from tests.unit import skipping
from tests.unit.server.catalogue.healing_helpers import cluster_of, committer, leading
from tests.unit.server.catalogue.shape import uuid

GB = 10**9
SEEDS = 200


class Model:
    """A random cluster in which only the pure functions act. Each data group needs 1 GB, and moves end at random."""

    def __init__(self, seed):
        self.random = rng = random.Random(seed)
        nodes = range(1, rng.randint(4, 12) + 1)
        names = rng.choice(([""], "ab", "abc", "abc", "abcd"))
        self.zones = {node: names[node % len(names)] for node in nodes}
        self.layout = {group: tuple(rng.sample(nodes, 3)) for group in range(1, rng.randint(1, 12) + 1)}
        self.layout[0] = tuple(rng.sample(nodes, rng.choice((3, min(5, len(nodes))))))
        self.is_tight = rng.random() < 0.3
        self.room = {node: self.held(node) + rng.randint(0, 4) if self.is_tight else 99 for node in nodes}
        self.dead = set(rng.sample(nodes, rng.choice((0, 0, 1))))
        self.placement = Placement({node: NodeRecord(node, f"h:{node}", uuid(node)) for node in nodes})
        self.requests = rng.sample(nodes, rng.randint(1, len(nodes) - 2))
        self.heals = rng.random() < 0.5
        self.leaving = set()
        self.counts = Counter()

    def held(self, node):
        return sum(node in voters for group, voters in self.layout.items() if group)

    def survey(self):
        up = frozenset(self.zones) - self.dead
        groups = {
            group: ObservedGroup(group=group, configuration=Configuration(voters), leader=voters[0], serving=True)
            for group, voters in self.layout.items()
        }
        return Survey(
            up,
            groups,
            memory={node: PROCESS_BYTES + self.room[node] * GB for node in up},
            zones={node: self.zones[node] for node in up},
            replicas={(group, node): node for group, voters in self.layout.items() for node in set(voters) & up},
            reserved={group: GB for group in groups if group},
        )

    def is_endangered(self, group):
        return 2 * len(set(self.layout[group]) - self.leaving - self.dead) <= len(self.layout[group])

    def is_spread(self, group):
        voters = self.layout[group]
        return 2 * max(Counter(self.zones[node] for node in voters).values()) < len(voters)

    def record(self, command):
        self.placement, result = records.reshape(self.placement, command, self.layout)
        assert result.ok, result
        for move in command.moves:
            assert move.to_node not in self.leaving | self.dead
            assert self.held(move.to_node) + bool(move.group) <= self.room[move.to_node]

    def change(self, group, voters):
        was_endangered, self.layout[group] = self.is_endangered(group), voters
        assert was_endangered or not self.is_endangered(group)
        assert len(set(voters)) == len(voters) >= 3

    def request(self):
        node = self.requests.pop()
        try:
            command = draining.decide(self.placement, self.survey(), [node]).reshape
        except Refusal:
            assert self.is_tight or len(self.zones.keys() - self.leaving - self.dead - {node}) < 3
            self.counts["rejected"] += 1
        else:
            self.leaving.add(node)
            self.counts["recorded during moves"] += bool(self.placement.moves)
            self.record(command)

    def decide(self):
        if self.heals:
            decision = healing.decide(self.placement, self.survey(), Absences(), Delays.of(600))
        else:
            decision = healing.decide_drains(self.placement, self.survey())
        idle = [group for group in self.layout if self.placement.move_of(group) is None]
        urgent = {group for group in idle if self.is_endangered(group) and self.leaving & set(self.layout[group])}
        drained = set()
        for repair in decision.repairs:
            for regroup in repair.actions.regroups:
                self.change(regroup.observed.group, regroup.voters)
                urgent.discard(regroup.observed.group)
                self.counts["shrunk"] += 1
            if repair.actions.reshape is not None:
                self.record(repair.actions.reshape)
                drained |= {move.group for move in repair.actions.reshape.moves if repair.kind is healing.Kind.DRAIN}
        if urgent - drained and not self.is_tight:
            assert drained <= urgent, "a safe group was moved before an endangered one"
            self.counts["urgent groups waited"] += 1
        copies = [move for move in planning.continuing_moves(self.placement) if move.why.startswith("drain")]
        assert len(copies) <= healing.DRAIN_COPIES_MAX
        return decision

    def end_a_move(self):
        moves = dict(self.placement.moves)
        move = moves.pop(self.random.choice(list(moves)))
        self.placement = replace(self.placement, moves=moves)
        if move.to_node in self.leaving:
            self.counts["cancelled"] += 1
        else:
            self.change(move.group, (*(one for one in self.layout[move.group] if one != move.from_node), move.to_node))

    def run(self):
        spread = list(filter(self.is_spread, self.layout))
        for _ in range(500):
            if self.requests and self.random.random() < 0.6:
                self.request()
            elif self.placement.moves and self.random.random() < 0.7:
                self.end_a_move()
            elif not (decision := self.decide()).repairs and not self.placement.moves and not self.requests:
                break
        else:
            raise AssertionError("the moves never end")
        occupied = self.leaving & {node for voters in self.layout.values() for node in voters}
        assert occupied == decision.obstacles.keys(), "a node keeps a replica, and nothing reports why"
        assert self.is_tight or not occupied
        zones = {zone for node, zone in self.zones.items() if node not in self.leaving}
        if len(zones) >= 3 and not self.is_tight and not self.dead:
            assert all(map(self.is_spread, spread))


def test_random_drains_of_random_layouts_end_safely():
    """No replica moves to a leaving node or beyond its room, and endangered groups come first and stay saved."""
    counts = Counter()
    for seed in range(SEEDS):
        model = Model(seed)
        try:
            model.run()
        except AssertionError as error:
            raise AssertionError(f"seed {seed}") from error
        counts += model.counts
    assert counts.keys() == {"rejected", "recorded during moves", "shrunk", "urgent groups waited", "cancelled"}


def run(cluster, admin, scenario, heal_after_s=0):
    async def as_leader():
        with leading(cluster, admin, heal_after_s) as healer:
            await scenario(healer, lambda request: admin.execute(request, committer(cluster, healer)))

    skipping.run(as_leader())
    cluster.check()


def holders(cluster):
    return {node for group in cluster.groups for node in cluster.observed(group).nodes}


@pytest.mark.parametrize("heal_after_s", [0, 600])
def test_six_of_nine_nodes_leave_at_once(heal_after_s):
    cluster, admin = cluster_of(9, ())
    cluster.zones = dict(enumerate("abc" * 3, 1))

    async def scenario(healer, send):
        await asyncio.gather(*(send(DrainNode(node)) for node in range(1, 7)))
        await asyncio.sleep(10)
        assert not healer.lines()

    run(cluster, admin, scenario, heal_after_s)
    assert (holders(cluster), cluster.quiet()) == ({7, 8, 9}, True)


def test_concurrent_drains_are_checked_together():
    """Four nodes can spare only one."""
    cluster, admin = cluster_of(3, (4,))

    async def scenario(healer, send):
        first, second = await asyncio.gather(send(DrainNode(1)), send(DrainNode(2)), return_exceptions=True)
        assert (len(first[1]), "leaves 2 nodes for 3 replicas (node 1 draining)" in second.message) == (4, True)
        await asyncio.sleep(10)

    run(cluster, admin, scenario)
    assert (holders(cluster), cluster.placement.nodes[2].state) == ({2, 3, 4}, NodeState.ACTIVE)


def test_a_move_to_a_node_that_begins_to_drain_is_cancelled():
    cluster, admin = cluster_of(3, (4, 5))
    cluster.slow = {4}

    async def scenario(healer, send):
        await send(MoveReplica(1, 3, 4))
        await asyncio.sleep(5)
        await send(DrainNode(4))
        await asyncio.sleep(5)

    run(cluster, admin, scenario)
    assert (holders(cluster), cluster.quiet()) == ({1, 2, 3}, True)


def test_a_drain_waits_for_a_lost_target_and_reports_it():
    """The drain is not rejected once it is recorded, and continues without a request when a node has room."""
    cluster, admin = cluster_of(3, (4,))

    async def scenario(healer, send):
        await send(DrainNode(3))
        cluster.down = {4}
        await asyncio.sleep(100)
        assert healer.lines() == [f"node 3 is draining, and healing waits: {healer.obstacles[3]}"]
        actions, _ = await send(Rebalance((3,), drain_only=True))
        assert not actions.progress.settled
        assert [one.group for one in draining.waiting_moves(*await admin.observe())] == [0, 1, 2, 3]
        cluster.down = set()
        await asyncio.sleep(10)
        actions, _ = await send(Rebalance((3,), drain_only=True))
        assert (actions.progress.settled, healer.lines()) == (True, [])

    run(cluster, admin, scenario)
    assert holders(cluster) == {1, 2, 4}


def test_a_drain_is_recorded_although_a_group_has_lost_its_majority():
    """The other groups are saved. The node does not count as empty, even if no replica of the group responds."""
    cluster, admin = cluster_of(6, (7,))
    cluster.down = {4, 5, 6}
    placement, survey = asyncio.run(admin.observe())
    assert survey.silent == (4,)
    survey = replace(survey, last_known={4: (4, 5, 6)})
    actions = draining.decide(placement, survey, [4])
    assert cluster.reshape(actions.reshape).ok
    assert draining.WaitingMove(4, 4, has_leader=False) in draining.waiting_moves(cluster.placement, survey)


def test_a_node_that_only_misses_the_survey_does_not_get_a_drain_rejected():
    cluster, admin = cluster_of(3, (4,))
    cluster.down = {4}
    placement, survey = asyncio.run(admin.observe())
    command = draining.decide(placement, replace(survey, connected={1: frozenset({2, 3, 4})}), [3]).reshape
    assert (len(command.nodes), command.moves) == (1, ())


def test_the_next_leader_continues_a_drain():
    cluster, admin = cluster_of(3, (4,), groups=12)
    assert cluster.reshape(asyncio.run(admin.decide(DrainNode(3))).reshape).ok
    assert len(cluster.placement.moves) == healing.DRAIN_COPIES_MAX
    run(cluster, admin, lambda *_: asyncio.sleep(10))
    assert holders(cluster) == {1, 2, 4}


def test_a_node_in_maintenance_is_the_last_resort():
    for spares, target in (((4, 5), 5), ((4,), 4)):
        cluster, admin = cluster_of(3, spares)
        assert cluster.reshape(asyncio.run(admin.decide(DrainNode(4, leaders_only=True))).reshape).ok
        assert {move.to_node for move in asyncio.run(admin.decide(DrainNode(3))).reshape.moves} == {target}


def test_a_dead_spare_does_not_keep_the_metadata_group_from_shrinking():
    cluster, admin = cluster_of(5, (6,))
    cluster.down = {6}

    async def scenario(healer, send):
        await send(DrainNode(5))
        await asyncio.sleep(10)

    run(cluster, admin, scenario)
    assert (holders(cluster), len(cluster.nodes_of(0))) == ({1, 2, 3, 4}, 3)
