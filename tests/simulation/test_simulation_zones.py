"""A zone is lost during a rebalance: no group stops, the rebalance finishes, and the weights are bit-identical."""

import pytest

from paramserver.lab.simulation.zones import run_zone_seed
from paramserver.server.catalogue.placement.balance import Balance


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 60))])
def test_no_group_stops_when_a_zone_is_lost_during_a_rebalance(seed):
    run_zone_seed(seed).raise_if_failed()


def test_removing_voters_one_at_a_time_is_noticed(monkeypatch):
    monkeypatch.setattr(Balance, "shrunk", lambda self, voters: voters[:-1])
    assert "a group needs zone" in run_zone_seed(1).failure
