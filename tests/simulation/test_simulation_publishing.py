"""Publishing on simulated clusters under faults, with publishers that compete and crash.

Readers must get complete versions in increasing order (P1 whole-versions, P2 never-backwards, P3 one-publisher),
including when they read deltas (P5 exact-deltas).
"""

from collections import Counter

import pytest

from tests.simulation.publishing import run_publishing_seed

REQUIRED_EVENTS = (
    "publisher killed",
    "reader killed",
    "publishers refused",
    "versions published",
    "versions read",
    "versions rolled back",
    "versions read as deltas",
)


@pytest.mark.timeout(200)
def test_readers_get_complete_versions_in_order_from_one_publisher() -> None:
    """Three seeds pass. Together they include killed clients, rejected publishers, rollbacks and delta reads."""
    counts: Counter[str] = Counter()
    for seed in (7, 10, 11):
        report = run_publishing_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
    assert not [what for what in REQUIRED_EVENTS if not counts[what]], counts
