"""Training with tables on simulated clusters under faults.

Every run checks T1 to T4, and compares each replica, snapshot and lookup with a reference. A test starts at a seed that
reaches its case. If a change to the product moves that seed away from the case, the test continues with the next ones.
"""

from functools import cache

import pytest

from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.campaign import TABLES, run_one

SEEDS_MAX = 60

pytestmark = pytest.mark.timeout(600)


@cache
def run(seed: int) -> Report:
    return run_one(seed, kind=TABLES)


def reach(case: str, first_seed: int, seeds: int = SEEDS_MAX) -> None:
    """Run seeds until `case` occurs. Every run must pass. To save time, `first_seed` is one that had the case."""
    for seed in range(first_seed, first_seed + seeds):
        report = run(seed)
        report.raise_if_failed()
        if report.counts.get(case):
            return
    pytest.fail(f"no seed has {case}")


def test_a_piece_that_a_new_leader_logs_again_counts_once() -> None:
    reach("pieces repeated", 17)


def test_pieces_of_an_earlier_view_are_discarded() -> None:
    reach("pieces discarded", 1)


def test_restarted_rank_looks_up_rows_from_before_partial_step() -> None:
    reach("lookups of the version before", 6)


def test_snapshot_written_during_training_is_consistent() -> None:
    reach("snapshots of rows that changed meanwhile", 11)


def test_a_replica_continues_from_a_snapshot() -> None:
    reach("snapshots restored with rows", 23)


def test_rows_do_not_age_in_steps_that_do_not_update_their_table() -> None:
    reach("steps in which no row aged", 11)


def test_rows_expire() -> None:
    reach("rows evicted", 4)


def test_tables_grow_while_they_are_trained_and_pinned() -> None:
    reach("parts grown after a step", 6)


def test_rows_are_clipped_by_global_gradient_norm() -> None:
    reach("parts clipped", 1)


def test_elastic_ranks_train_tables() -> None:
    reach("parts updated", 2)


def test_the_same_seed_gives_the_same_run() -> None:
    assert run_one(1, kind=TABLES).trace_hash == run(1).trace_hash


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_many_seeds_pass_and_cover_rare_cases() -> None:
    for seed in range(120):
        run(seed).raise_if_failed()
    for case in ("updates of rows held", "lookups of an old pinned version", "snapshots with pieces", "parts skipped"):
        reach(case, 0, 240)
