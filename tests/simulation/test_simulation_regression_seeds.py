"""Regression seeds, each labeled with the bug that it exposed.

A change to the random draws can move a bug to another seed, so these runs do not prove that it stays fixed. Each
consensus bug also has a targeted test.
"""

import logging
from dataclasses import replace

import pytest

from paramserver.consensus.simulation.cluster import Cluster
from paramserver.lab.simulation import campaign

REGRESSION_SEEDS = {
    "an order to make a replica that came twice swapped the machine that was looked at": (48, "ledger"),
    "an administrator wanted a voter to become a learner, and asked for ever": (550737, "churn"),
    "an administrator wanted a replica on a node whose disk was damaged, and asked for ever": (551914, "ledger"),
    "a call of a simulated server was answered in its next life, and what had waited wrote to the old log": (
        850214,
        "keeping",
    ),
}


def test_running_a_seed_leaves_the_log_levels_alone() -> None:
    """A run restores the logger's level. Otherwise, later tests in the same process would capture no log records."""
    logger = logging.getLogger("consensus")
    before = logger.level
    campaign.run_one(3)
    assert logger.level == before


@pytest.mark.parametrize("what", REGRESSION_SEEDS)
def test_regression_seed_passes(what: str) -> None:
    seed, kind = REGRESSION_SEEDS[what]
    campaign.run_one(seed, kind=kind).raise_if_failed()


def test_a_leader_serves_reads_although_its_round_trips_exceed_an_election_timeout(monkeypatch) -> None:
    """The leader's links keep a delay of 550 ms, which exceeds most of the clients' timeouts. They need extra time."""
    run = Cluster.run

    def patient(cluster):
        cluster._options = replace(cluster._options, heal_ms_max=2 * cluster._options.heal_ms_max)
        return run(cluster)

    monkeypatch.setattr(Cluster, "run", patient)
    campaign.run_one(700034, kind="ledger").raise_if_failed()
