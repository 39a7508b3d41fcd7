"""Moves end even if their target dies or is wiped (I5 moves-end), and training stays bit-identical."""

import pytest

from tests.sampling import sample
from tests.simulation.lost_targets import CASES, run_lost_target_seed

IN_CI = (0, 1, 2, 5, 7, 9)
"""These seeds reach every phase and both fates."""


@pytest.mark.parametrize("seed", sample(dict.fromkeys((*IN_CI, *range(len(CASES)))), len(IN_CI)))
def test_move_ends_and_can_be_repeated_after_its_target_is_lost(seed):
    _, phase, fate = CASES[seed]
    report = run_lost_target_seed(seed)
    report.raise_if_failed()
    assert report.counts[f"target {fate}: {phase}"] == 1
