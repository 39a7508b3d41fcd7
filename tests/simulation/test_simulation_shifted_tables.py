"""Shifted tables give the reference run's rows through faults, snapshots and growth."""

import pytest

from tests.simulation.shifted_tables import run_shifted_seed


@pytest.mark.long
@pytest.mark.parametrize("seed", range(12))
def test_shifted_tables_match_reference_run(seed):
    run_shifted_seed(seed).raise_if_failed()
