"""Random tests that combine all features of the core with all faults.

The features are membership changes, leadership transfers, quiescence and reads. Disks stall, lag and lose data,
processes pause, and the network drops, duplicates and reorders messages.

The checks of test_core_churn.py apply. In addition, each read must get exactly one result, with an index that covers
all earlier commits. Call `run_seed(seed)` to replay a failure exactly.
"""

from collections import Counter

import pytest

from tests.sampling import sample
from tests.unit.consensus.core.random_combined import run_seed

COVERAGE_THRESHOLDS = {
    "elsewhere": 15,
    "at the leader": 30,
    "refused": 100,
    "asleep": 50,
    "transfers": 8,
    "stalled": 20,
    "paused": 20,
    "damage": 4,
    "removed": 2,
    "installed": 10,
    "committed": 100,
    "terms": 30,
}


@pytest.mark.parametrize("first", sample(range(0, 40, 10), 1, pytest.mark.slow))
def test_combined_random_faults_preserve_safety(first: int) -> None:
    """The invariants hold through 900 random events per seed, and the group recovers when the faults end."""
    for seed in range(first, first + 10):
        run_seed(seed)


def test_combined_random_faults_cover_expected_events() -> None:
    """Across 15 seeds, each kind of event occurs more often than its coverage threshold."""
    seen: Counter[str] = Counter()
    for seed in range(1000, 1015):
        world = run_seed(seed)
        seen += world.seen + Counter(world.changes)
        seen["removed"] += len(world.hosts) - len(world.active)
        seen["terms"] += max(host.term for host in world.hosts.values())
        seen["installed"] += world.installed
        seen["committed"] += world.committed
    assert all(seen[name] > threshold for name, threshold in COVERAGE_THRESHOLDS.items()), seen
