"""ASP and SSP on simulated clusters under faults.

Every run checks invariants Y1 to Y5 (docs/invariants.md) with pushes that add known amounts.
"""

from collections import Counter

import pytest

from paramserver.lab.simulation.campaign import COUNTING, run_one


def run_until(first_seed: int, *cases: str) -> None:
    """Run seeds until each case has occurred. The first seed usually suffices."""
    counts: Counter[str] = Counter()
    for seed in range(first_seed, first_seed + 12):
        report = run_one(seed, kind=COUNTING)
        report.raise_if_failed()
        counts.update(report.counts)
        if all(counts[case] for case in cases):
            return
    pytest.fail(f"no seed reached {[case for case in cases if not counts[case]]}")


def test_asp_counts_every_push_once() -> None:
    run_until(2, "pushes duplicate", "half a push completed", "snapshots written")


def test_pushes_that_share_an_entry_count_once() -> None:
    run_until(5, "push batches")


def test_ssp_reaches_its_limit_and_never_exceeds_it() -> None:
    run_until(1, "read at the staleness limit", "rank killed")


def test_asp_continues_and_is_saved_without_a_worker_that_never_returns() -> None:
    run_until(4, "rank gone for good", "checkpoints")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_many_seeds_pass(seed: int) -> None:
    run_one(seed, kind=COUNTING).raise_if_failed()
