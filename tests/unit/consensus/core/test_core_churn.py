"""Random membership changes, combined with the network faults, disk faults and crashes of test_core_random.py.

Replicas, including the leader, are added, promoted, removed and replaced, and leadership is transferred. A minority of
disks may lose durable data (W7 forgetful-replicas).

The safety properties are checked after every event. Each newly committed entry must be durable on a quorum of the
current configuration. A failing seed replays exactly.
"""

import pytest

from tests.sampling import sample
from tests.unit.consensus.core.random_membership import Churn, run_seed


@pytest.mark.parametrize("block", sample(range(10), 1, pytest.mark.slow))
def test_random_membership_changes_preserve_safety(block: int) -> None:
    """After 1,000 random events the faults end. All members must converge on one log and configuration, and no
    removed replica may lead.
    """
    for seed in range(block * 20, block * 20 + 20):
        run_seed(seed)


def test_random_membership_changes_cover_expected_events() -> None:
    """Six long runs include additions, promotions, removals, replacements, rejected changes and corruption."""
    done: dict[str, int] = {}
    removed = 0
    for seed in range(6):
        churn = Churn(seed, 3)
        for _ in range(5000):
            churn.event()
        for kind, count in churn.changes.items():
            done[kind] = done.get(kind, 0) + count
        removed += len(churn.hosts) - len(churn.active)
    assert {"add", "promote", "remove", "replace", "drop", "refused", "damage"} <= set(done), done
    assert removed >= 6
