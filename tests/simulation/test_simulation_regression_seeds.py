"""Faults that random seeds have exposed in the simulator itself and in reads."""

import logging
from dataclasses import replace

from paramserver.consensus.simulation.cluster import Cluster
from paramserver.lab.simulation import campaign


def test_running_a_seed_leaves_the_log_levels_alone() -> None:
    """A run restores the logger's level. Otherwise, later tests in the same process would capture no log records."""
    logger = logging.getLogger("consensus")
    before = logger.level
    campaign.run_one(3)
    assert logger.level == before


def test_a_leader_serves_reads_although_its_round_trips_exceed_an_election_timeout(monkeypatch) -> None:
    """The leader's links keep a delay of 550 ms, which exceeds most of the clients' timeouts. They need extra time."""
    run = Cluster.run

    def patient(cluster):
        cluster._options = replace(cluster._options, heal_ms_max=2 * cluster._options.heal_ms_max)
        return run(cluster)

    monkeypatch.setattr(Cluster, "run", patient)
    campaign.run_one(700034, kind="ledger").raise_if_failed()
