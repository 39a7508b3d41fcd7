"""Clusters whose members change all the time: nothing breaks, every kind of storm comes, and known bugs in how members
change are found by chance."""

from collections import Counter

import pytest

from paramserver.consensus.core.interface import Configuration
from paramserver.consensus.simulation.administrator import _Goal
from paramserver.consensus.simulation.churn import draw_churn_case
from paramserver.consensus.simulation.cluster import Cluster, SimulationOptions
from paramserver.consensus.simulation.load import LedgerLoad
from paramserver.consensus.simulation.node import GroupSpec
from paramserver.consensus.simulation.profile import Profile
from paramserver.consensus.simulation.report import Report
from paramserver.consensus.simulation.roster import Roster
from paramserver.consensus.simulation.run import run_case
from paramserver.consensus.simulation.schedule import MS
from tests.mutations import catalogue


def run_churn_seed(seed: int) -> Report:
    return run_case(draw_churn_case(seed))


@pytest.mark.parametrize("seed", range(4))
def test_the_first_seeds_break_nothing(seed: int) -> None:
    run_churn_seed(seed).raise_if_failed()


@pytest.mark.long
def test_members_change_all_the_time_and_nothing_breaks() -> None:
    faults: Counter[str] = Counter()
    changes = 0
    for seed in range(24):
        report = run_churn_seed(seed)
        report.raise_if_failed()
        faults.update(report.faults)
        changes += report.counts.get("membership changes finished", 0)
    assert changes > 24
    for kind in ("membership change", "cut along majorities", "last copies", "pause", "stalled loop", "kill"):
        assert faults[kind], kind


@pytest.mark.parametrize("seed", [28, 122, 188, 191])
def test_seeds_that_led_the_observer_astray(seed: int) -> None:
    """A home that only a truncated entry told; a configuration of a leader that others had long overruled (twice); a
    replica deleted by a configuration that was not committed yet."""
    run_churn_seed(seed).raise_if_failed()


def test_a_configuration_that_was_overruled_is_nobodys_latest() -> None:
    three = Configuration((1, 2, 3))
    roster = Roster([GroupSpec(1, three, {1: 1, 2: 2, 3: 3})])
    roster.configured(1, 9, 2, Configuration((1, 2)), 4)
    assert roster.latest(1).voters == (1, 2)
    roster.overruled(1, lambda index, term: (index, term) == (9, 2))
    assert roster.latest(1) == three


def test_whose_tombstone_may_be_lost_is_impaired() -> None:
    """Seed 250127: a disk lost the batch with the tombstone of a replica. It was found again, did not run, as it must
    not, and was taken for one that nothing had happened to."""
    roster = Roster([GroupSpec(1, Configuration((1, 2, 3)), {1: 1, 2: 2, 3: 3})])
    roster.configured(1, 9, 2, Configuration((2, 3)), 9)
    roster.deleted(1, 1, 1)
    roster.impair(1, "a write that went elsewhere")
    assert set(roster.impaired) == {(1, 1)}
    assert roster.may_damage(1)
    assert not roster.may_damage(2)


def test_an_order_that_comes_late_does_not_leave_a_group_with_too_few() -> None:
    """Seed 200609: the leader stood still with an order for fewer voters before it. Meanwhile disks were damaged, of as
    many as the voters of before could spare, and then it took the order."""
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
    administrator._look_at(1)
    assert cluster.roster.may_damage(other)
    cluster.roster.impair(other, "damaged")
    leader.unstall()
    cluster.scheduler.step(cluster.scheduler.now_us)
    assert {one.voters for one in cluster.roster.relevant(1)} == {(1, 2, 3)}


RARE = {"read_rides_on_an_old_round": 103, "one_majority_of_a_joint_configuration": 8}
"""What takes more seeds than there is time for: the seed to begin with."""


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
def test_chance_finds(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    catalogue.find(name).install(monkeypatch)
    first = RARE.get(name, 0)
    assert any(not run_churn_seed(seed).ok for seed in range(first, first + 24))
