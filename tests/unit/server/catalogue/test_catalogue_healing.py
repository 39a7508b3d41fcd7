"""What healing decides in each situation, with the default delays (I6 healing)."""

import asyncio
from dataclasses import dataclass, field, replace

import pytest

from paramserver.server.catalogue.placement import absences, healing
from paramserver.server.catalogue.placement.absences import Delays
from paramserver.server.catalogue.placement.administration import DrainNode, MoveReplica, ReplaceNode
from paramserver.server.catalogue.placement.facts import Absences
from paramserver.server.catalogue.state import NodeState
from tests.unit import skipping
from tests.unit.server.catalogue.healing_helpers import cluster_of, leading

HEAL_AFTER_S, SHORT_DELAY_S = 600, 45
MOVES_AWAY, ADMITS = "moving the replicas of node 3 to other nodes", "admitting the empty data directory of node {}"


@dataclass
class Situation:
    """Faults that have lasted `for_s`. `before` is an operator's earlier request, and `survey` overrides fields."""

    for_s: float
    dead: tuple = ()
    wiped: tuple = ()
    just_returned: tuple = ()
    founders: int = 3
    spares: tuple = (4,)
    before: object = None
    leaderless: int | None = None
    survey: dict = field(default_factory=dict)


async def decided(situation):
    cluster, admin = cluster_of(situation.founders, situation.spares)
    if situation.before is not None:
        assert cluster.reshape((await admin.decide(situation.before)).reshape).ok
    cluster.down = set(situation.dead)
    for node in situation.wiped:
        cluster.start(node, life=1)
    placement, survey = await admin.observe()
    groups = {
        group: replace(one, leader=1, serving=group != situation.leaderless) for group, one in survey.groups.items()
    }
    survey = replace(survey, groups=groups, **situation.survey)
    delays, sample = Delays.of(HEAL_AFTER_S), absences.sample(placement, survey)
    sample = replace(sample, failing=sample.failing | set(situation.just_returned))
    counted = absences.counted(placement, Absences(), sample, sample, situation.for_s * 1000, delays)
    return healing.decide(placement, survey, counted, delays)


REPAIRS = {
    "empty": (Situation(30, wiped=(3,)), ADMITS.format(3)),
    "empty spare": (Situation(30, wiped=(4,)), ADMITS.format(4)),
    "empty beside maintenance": (Situation(30, wiped=(3,), before=DrainNode(2, leaders_only=True)), ADMITS.format(3)),
    "silent": (Situation(600, dead=(3,)), MOVES_AWAY),
    "unfit": (Situation(600, survey={"unfit": frozenset({3})}), MOVES_AWAY),
    "silent, like one of two spares": (Situation(600, dead=(3, 4), spares=(4, 5)), MOVES_AWAY),
    "silent beside an operator's move": (Situation(600, dead=(3,), before=MoveReplica(1, 2, 4)), MOVES_AWAY),
    "two silent": (Situation(600, dead=(3, 6), founders=6, spares=()), MOVES_AWAY),
    "one of five": (Situation(600, dead=(3,), founders=5, spares=()), MOVES_AWAY),
    "one of four": (Situation(600, dead=(3,), founders=4, spares=()), "three voters of group 0, on nodes 1, 2, 4"),
}
WAITS = {
    "healthy": (Situation(9999), ""),
    "restarting": (Situation(29, dead=(3,)), ""),
    "just wiped": (Situation(29, wiped=(3,)), ""),
    "silent spare": (Situation(9999, dead=(4,)), ""),
    "heard by the leader": (Situation(9999, dead=(3,), survey={"connected": {1: {2, 3, 4}}}), ""),
    "not silent for long": (Situation(599, dead=(3,)), "only after --heal-after"),
    "no spare": (Situation(600, dead=(3,), spares=()), "no other node can take its replicas"),
    "unfit spare": (Situation(600, dead=(3,), survey={"unfit": frozenset({4})}), "no other node can take"),
    "small spare": (
        Situation(600, dead=(3,), survey={"volumes": {4: 10**9}, "stored": dict.fromkeys(range(4), 10**9)}),
        "node 4 would need a volume",
    ),
    "leaderless group": (Situation(30, wiped=(3,), leaderless=2), "group 2 has no leader"),
    "silent in maintenance": (Situation(9999, dead=(3,), before=DrainNode(3, leaders_only=True)), "maintenance"),
    "empty in maintenance": (Situation(9999, wiped=(3,), before=DrainNode(3, leaders_only=True)), "maintenance"),
}


@pytest.mark.parametrize("case", REPAIRS)
def test_healing_repairs(case):
    situation, expected = REPAIRS[case]
    assert any(expected in repair.description for repair in asyncio.run(decided(situation)).repairs)


@pytest.mark.parametrize("case", WAITS)
def test_healing_waits(case):
    situation, reason = WAITS[case]
    decision = asyncio.run(decided(situation))
    assert not decision.repairs
    assert reason in decision.waiting[0] if reason else not decision.waiting


def test_a_spare_that_keeps_crashing_does_not_change_the_size_of_the_metadata_group():
    """Node 6 is the only server of the third zone. The number of zones does not decide the number of voters."""
    down = Situation(600, dead=(6,), spares=(4, 5, 6), survey={"zones": dict(enumerate("abbbbc", start=1))})
    up = replace(down, dead=(), just_returned=(6,))
    for situation in (down, up):
        assert not asyncio.run(decided(situation)).repairs


def healing_run(cluster, admin, scenario):
    async def run():
        with leading(cluster, admin, SHORT_DELAY_S) as healer:
            await scenario(healer)

    skipping.run(run())


def test_a_node_in_a_crash_loop_is_replaced():
    """It is never down for as long as the delay."""
    cluster, admin = cluster_of(3, (4,))

    async def scenario(healer):
        for _ in range(4):
            cluster.down = {3}
            await asyncio.sleep(0.8 * SHORT_DELAY_S)
            cluster.down = set()
            await asyncio.sleep(0.3 * SHORT_DELAY_S)
        assert [cluster.nodes_of(group) for group in cluster.groups] == [{1, 2, 4}] * 4

    healing_run(cluster, admin, scenario)


def test_node_that_returns_after_its_replicas_moved_replaces_the_next_dead_node():
    cluster, admin = cluster_of(3, (4,))

    async def scenario(healer):
        for dead, remaining in ((3, {1, 2, 4}), (2, {1, 3, 4})):
            cluster.down = {dead}
            await asyncio.sleep(SHORT_DELAY_S - 2)
            assert (healer.state, dead in cluster.nodes_of(1)) == ("waiting", True)
            await asyncio.sleep(15)
            assert [cluster.nodes_of(group) for group in cluster.groups] == [remaining] * 4
            assert healer.state == "idle"

    healing_run(cluster, admin, scenario)
    assert {node.state for node in cluster.placement.nodes.values()} == {NodeState.ACTIVE}


def test_operators_replacement_supersedes_the_moves_of_healing():
    cluster, admin = cluster_of(3, (4,))
    cluster.down, cluster.slow = {3}, {4}

    async def scenario(healer):
        await asyncio.sleep(SHORT_DELAY_S + 15)
        assert (healer.state, healer.lines()) == ("repairing", [f"healing: {MOVES_AWAY}; moves left: 4"])
        cluster.start(5)
        assert len((await admin.decide(ReplaceNode(3, 5, "h:5"))).obsolete) == 4

    healing_run(cluster, admin, scenario)
