"""ASP and SSP on simulated clusters under faults.

Every run checks invariants Y1 to Y5 (docs/invariants.md) with pushes that add known amounts.
"""

from functools import cache

import pytest

from paramserver.consensus.simulation.report import Report
from paramserver.lab.simulation.campaign import COUNTING, run_one
from tests.simulation.seeds import run_until

pytestmark = pytest.mark.timeout(600)


@cache
def run(seed: int) -> Report:
    return run_one(seed, kind=COUNTING)


def test_asp_counts_every_push_once() -> None:
    run_until(run, "pushes duplicate", "half a push completed", "snapshots written")


def test_pushes_that_share_an_entry_count_once() -> None:
    run_until(run, "push batches")


def test_ssp_reaches_its_limit_and_never_exceeds_it() -> None:
    run_until(run, "read at the staleness limit", "rank killed", times=2)


def test_asp_continues_and_is_saved_without_a_worker_that_never_returns() -> None:
    run_until(run, "rank gone for good", "checkpoints")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_many_seeds_pass(seed: int) -> None:
    run_one(seed, kind=COUNTING).raise_if_failed()
