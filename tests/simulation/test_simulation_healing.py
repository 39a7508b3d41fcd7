"""The cluster restores its redundancy without an operator, but never on a doubt (I6 cautious-healing).

Training continues in every seed, and stays bit-identical to the reference run.
"""

from collections import Counter

import pytest

from tests.sampling import sample
from tests.simulation.unattended import EVENTS, RESTRAINTS, run_restrained_seed, run_unattended_seed


@pytest.mark.parametrize("seed", sample(range(40), 2))
def test_redundancy_returns_without_an_operator(seed):
    run_unattended_seed(seed).raise_if_failed()


@pytest.mark.long
def test_first_seeds_reach_every_event():
    counts = Counter()
    for seed in range(5):
        counts.update(run_unattended_seed(seed).counts)
    assert [event for event in EVENTS if not counts[f"script: a server {event}"]] == []


@pytest.mark.parametrize("seed", sample(range(30), len(RESTRAINTS)))
def test_healing_waits_and_reports_why(seed):
    report = run_restrained_seed(seed)
    report.raise_if_failed()
    assert report.counts[f"script: {RESTRAINTS[seed % len(RESTRAINTS)]}"] == 1
