"""Elastic training on simulated clusters under faults (E1 elastic-ranks).

Workers are killed, often for longer than their lease. Leaders fail and groups are partitioned. Each update must have
exactly the contributors of a view that the metadata group decided. Every worker and replica must be bit-identical to a
NumPy run that averages over those contributors.
"""

from collections import Counter

import pytest

from tests.simulation.system_seeds import run_elastic_seed


@pytest.mark.timeout(200)
def test_training_continues_as_workers_join_and_leave() -> None:
    """Five seeds pass. Together they include killed and stalled ranks, and updates from one and from two ranks."""
    counts: Counter[str] = Counter()
    for seed in (1, 2, 4, 8, 9):
        report = run_elastic_seed(seed)
        report.raise_if_failed()
        counts.update(report.counts)
    assert counts["rank killed"] > 10
    assert counts["rank stood still"] > 10
    assert counts["contributions of 1 ranks"], counts
    assert counts["contributions of 2 ranks"], counts
