"""Learning rate changes and saves during simulated training under faults (S11 rate-by-step, R4 pinned-step).

A client repeatedly changes the learning rate or saves the model, and is sometimes killed midway. Leaders fail and
groups are partitioned. Every rank and replica must be bit-identical to a NumPy run that changes the rate at the
promised steps. Each save must hold one version of all weights and optimizer state. A killed client must leave no pin
behind.
"""

from collections import Counter

import pytest

from tests.simulation.system_seeds import run_changing_seed

REQUIRED_EVENTS = ("rate changed", "changer killed", "rank killed", "model saved", "pins")


@pytest.mark.timeout(200)
def test_learning_rate_changes_at_same_step_in_all_blocks() -> None:
    """Six seeds pass. Together they include rate changes, saves, killed clients and an abandoned pin."""
    counts: Counter[str] = Counter()
    for seed in (1, 4, 8, 10, 14, 17):
        report = run_changing_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
    assert counts["rate changed"] > 5
    assert counts["pins"] > counts["model saved"], "no client was killed while it held a pin"
    assert not [what for what in REQUIRED_EVENTS if not counts[what]], counts
