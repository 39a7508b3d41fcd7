"""Healing never acts on a doubt (I6 cautious-healing).

Training continues in every seed, and stays bit-identical to the reference run.
"""

import pytest

from tests.sampling import sample
from tests.simulation.restraints import RESTRAINTS, run_restrained_seed


@pytest.mark.parametrize("seed", sample(range(30), len(RESTRAINTS)))
def test_healing_waits_and_reports_why(seed):
    report = run_restrained_seed(seed)
    report.raise_if_failed()
    assert report.counts[f"script: {RESTRAINTS[seed % len(RESTRAINTS)]}"] == 1
