"""A zone is lost during a rebalance: no group stops, the rebalance finishes, and the weights are bit-identical."""

import pytest

from paramserver.server.catalogue.placement.balance import Balance
from tests.sampling import sample
from tests.simulation.seeds import find_failure
from tests.simulation.zones import run_zone_seed


@pytest.mark.parametrize("seed", sample(range(60), 1))
def test_no_group_stops_when_a_zone_is_lost_during_a_rebalance(seed):
    run_zone_seed(seed).raise_if_failed()


def test_simulation_detects_unsafe_voter_removal(monkeypatch):
    """The rebalancer is patched to remove voters one at a time. The run fails because a group depends on one zone."""
    monkeypatch.setattr(Balance, "shrunk", lambda self, voters: voters[:-1])
    find_failure(run_zone_seed, "a group needs zone")
