"""Linearizable reads under random faults.

The faults are pauses, partitions, leadership transfers, slow or stalled disks, and lost, late or duplicated messages. A
failure reports its seed, and `run_seed(seed)` replays it exactly.
"""

from collections import Counter

import pytest

from tests.sampling import sample
from tests.unit.consensus.core.random_reads import run_seed

COVERAGE_THRESHOLDS = {
    "elsewhere": 100,
    "at the leader": 100,
    "transfers": 5,
    "asleep": 20,
    "terms": 40,
    "refused": 100,
}


@pytest.mark.parametrize("first", sample(range(0, 200, 20), 1, pytest.mark.slow))
def test_reads_are_never_stale_under_random_faults(first: int) -> None:
    """Every read gets exactly one result. A successful read's index covers all entries committed before it started."""
    for seed in range(first, first + 20):
        run_seed(seed)


def test_random_reads_cover_expected_events() -> None:
    """Across 20 seeds, each kind of read and event occurs more often than its coverage threshold."""
    seen: Counter[str] = Counter()
    for seed in range(1000, 1020):
        world = run_seed(seed)
        seen += world.seen
        seen["terms"] += max(host.term for host in world.hosts.values())
        seen["refused"] += len(world.floors) - world.seen["elsewhere"] - world.seen["at the leader"]
    assert all(seen[name] > threshold for name, threshold in COVERAGE_THRESHOLDS.items()), seen
