"""Training with tables on simulated clusters under faults.

Every run checks T1 to T4, and compares each replica, snapshot and lookup with a reference.
"""

from functools import cache

import pytest

from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.campaign import TABLES, draw_case, run_case, run_one
from tests.simulation.frequent_snapshots import with_frequent_snapshots
from tests.simulation.seeds import run_until

pytestmark = pytest.mark.timeout(600)


@cache
def run(seed: int) -> Report:
    return run_case(with_frequent_snapshots(draw_case(seed, kind=TABLES, nodes=3)), kind=TABLES)


def test_a_piece_that_a_new_leader_logs_again_counts_once() -> None:
    run_until(run, "pieces repeated")


def test_pieces_of_an_earlier_view_are_discarded() -> None:
    run_until(run, "pieces discarded")


def test_restarted_rank_looks_up_rows_from_before_partial_step() -> None:
    run_until(run, "lookups of the version before")


def test_snapshot_written_during_training_is_consistent() -> None:
    run_until(run, "snapshots of rows that changed meanwhile", times=5)


def test_a_replica_continues_from_a_snapshot() -> None:
    run_until(run, "snapshots restored with rows")


def test_rows_do_not_age_in_steps_that_do_not_update_their_table() -> None:
    run_until(run, "steps in which no row aged")


def test_rows_expire() -> None:
    run_until(run, "rows evicted", times=5)


def test_tables_grow_while_they_are_trained_and_pinned() -> None:
    run_until(run, "parts grown after a step")


def test_a_step_that_does_not_fit_is_applied_after_its_table_has_grown() -> None:
    run_until(run, "steps rejected by a full table")


def test_rows_are_clipped_by_global_gradient_norm() -> None:
    run_until(run, "parts clipped")


def test_elastic_ranks_train_tables() -> None:
    run_until(run, "parts updated")


def test_the_same_seed_gives_the_same_run() -> None:
    assert run.__wrapped__(1).trace_hash == run(1).trace_hash


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_many_seeds_pass_and_cover_rare_cases() -> None:
    cases = "updates of rows held", "lookups of an old pinned version", "snapshots with pieces", "parts skipped"
    for seed in range(120):
        run_one(seed, kind=TABLES).raise_if_failed()
    run_until(run, *cases, seeds=range(400))
