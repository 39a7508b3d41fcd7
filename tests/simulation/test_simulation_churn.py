"""Simulated clusters stay safe under constant membership changes, and random faults expose known membership bugs."""

import pytest

from paramserver.consensus.core.interface import Configuration
from paramserver.consensus.simulation.administrator import _Goal
from paramserver.consensus.simulation.churn import draw_churn_case
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.load import LedgerLoad
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.roster import GroupSpec, Roster
from paramserver.consensus.simulation.run import run_case
from paramserver.consensus.simulation.schedule import MS
from tests.mutations import catalogue
from tests.simulation.seeds import find_failure, run_until


def run_churn_seed(seed: int) -> Report:
    return run_case(draw_churn_case(seed))


@pytest.mark.long
def test_seeds_pass_and_cover_membership_faults() -> None:
    faults = "membership change", "cut along majorities", "last copies", "pause", "stalled loop", "kill"
    run_until(run_churn_seed, "membership changes finished", *faults, times=3)


def test_roster_discards_overruled_configuration() -> None:
    three = Configuration((1, 2, 3))
    roster = Roster([GroupSpec(1, three, {1: 1, 2: 2, 3: 3})])
    roster.configured(1, 9, 2, Configuration((1, 2)), 4)
    assert roster.latest(1).voters == (1, 2)
    roster.overruled(1, lambda index, term: (index, term) == (9, 2))
    assert roster.latest(1) == three


def test_roster_remembers_a_replica_whose_configuration_was_overruled() -> None:
    roster = Roster([GroupSpec(1, Configuration((1, 2, 3)), {1: 1, 2: 2, 3: 3})])
    roster.placed(1, 7, 4)
    roster.configured(1, 9, 2, Configuration((1, 2, 3, 7)), 4)
    roster.overruled(1, lambda index, term: (index, term) == (9, 2))
    assert (roster.nodes_of(1), roster.node_of(1, 7), roster.hosted(4, 1)) == ([1, 2, 3], 4, 7)


def test_roster_shows_that_a_voter_was_deleted_by_an_overruled_configuration() -> None:
    roster = Roster([GroupSpec(1, Configuration((1, 2, 3)), {1: 1, 2: 2, 3: 3})])
    roster.configured(1, 9, 2, Configuration((1, 2)), 4)
    roster.deleted(1, 3, 3)
    roster.overruled(1, lambda index, term: (index, term) == (9, 2))
    assert (roster.latest(1).voters, roster.node_of(1, 3), roster.hosted(3, 1)) == ((1, 2, 3), 3, 0)


def test_deleted_replica_is_impaired_if_tombstone_may_be_lost() -> None:
    """A disk is corrupted after its replica was deleted. The replica counts as impaired, so no other disk may fail.

    In seed 250127, a replica lost its tombstone and correctly did not run, but the simulator counted it as healthy.
    """
    roster = Roster([GroupSpec(1, Configuration((1, 2, 3)), {1: 1, 2: 2, 3: 3})])
    roster.configured(1, 9, 2, Configuration((2, 3)), 9)
    roster.deleted(1, 1, 1)
    roster.impair(1, "a write that went elsewhere")
    assert set(roster.impaired) == {(1, 1)}
    assert roster.may_damage(1)
    assert not roster.may_damage(2)


def test_delayed_membership_change_keeps_enough_healthy_voters() -> None:
    """A request to shrink to two voters waits at a stalled leader while one of those two is corrupted. When the
    leader resumes, the group keeps all three voters (seed 200609).
    """
    cluster = Cluster(
        seed=200609,
        nodes=(1, 2, 3),
        groups=(GroupSpec(1, Configuration((1, 2, 3)), {1: 1, 2: 2, 3: 3}),),
        application=LedgerLoad(seed=200609, clients=0, commands=0),
        profile=Profile(),
        plan=(),
        options=SimulationOptions(),
        administrator=True,
    )
    administrator = cluster.administrator
    assert administrator is not None
    cluster._begin()

    def established() -> bool:
        return cluster.leader_of(1) is not None and cluster.committed(1) > 0

    cluster._run_until(5000 * MS, established)
    lead = cluster.leader_of(1)
    assert lead is not None
    assert established()
    leader, other = cluster.nodes[lead], next(node for node in cluster.nodes if node != lead)
    administrator.stop_crashes()
    leader.stall()
    administrator._begin(1, _Goal((lead, other), (), {}))
    administrator._poll_group(1)
    assert cluster.roster.may_damage(other)
    cluster.roster.impair(other, "damaged")
    leader.unstall()
    cluster.scheduler.step(cluster.scheduler.now_us)
    assert {configuration.voters for configuration in cluster.roster.relevant(1)} == {(1, 2, 3)}


RARE = {"read_rides_on_an_old_round": 9, "one_majority_of_a_joint_configuration": 8}
"""The first seed to try for mutations that few seeds expose."""


@pytest.mark.rotating(2)
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    "name",
    [
        "voters_change_in_one_step",
        "change_before_own_term",
        "configuration_effective_at_apply",
        "leaving_leader_counts_itself",
        "one_majority_of_a_joint_configuration",
        "read_rides_on_an_old_round",
    ],
)
def test_churn_simulation_detects_mutation(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue.find(name).install(monkeypatch)
    first = RARE.get(name, 0)
    find_failure(run_churn_seed, seeds=range(first, first + 300))
