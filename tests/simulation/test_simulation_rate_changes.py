"""Learning rate changes and saves during simulated training under faults (S11 rate-by-step, R4 pinned-step).

A client repeatedly changes the learning rate or saves the model, and is sometimes killed midway. Leaders fail and
groups are partitioned. Every rank and replica must be bit-identical to a NumPy run that changes the rate at the
promised steps. Each save must hold one version of all weights and optimizer state. A killed client must leave no pin
behind.
"""

from dataclasses import replace

import pytest

from tests.simulation.seeds import run_until
from tests.simulation.system_seeds import run_changing_seed

REQUIRED_EVENTS = ("rate changed", "changer killed", "rank killed", "model saved", "pins abandoned")


def run(seed):
    report = run_changing_seed(seed)
    abandoned = report.counts.get("pins", 0) - report.counts.get("model saved", 0)
    return replace(report, counts={**report.counts, "pins abandoned": abandoned})


@pytest.mark.timeout(200)
def test_learning_rate_changes_at_same_step_in_all_blocks() -> None:
    run_until(run, *REQUIRED_EVENTS, times=2)
