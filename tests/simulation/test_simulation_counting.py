"""ASP and SSP on simulated clusters under faults. Every run checks Y1 to Y4 with pushes that add known amounts.

If a change to the product moves a seed away from its cases, choose another seed whose report counts them.
"""

import pytest

from paramserver.lab.simulation.campaign import COUNTING, run_one


def run(seed: int, *cases: str) -> None:
    report = run_one(seed, kind=COUNTING)
    report.raise_if_failed()
    assert [case for case in cases if not report.counts.get(case)] == []


def test_asp_counts_every_push_once() -> None:
    run(0, "pushes duplicate", "half a push completed", "checkpoints")


def test_ssp_reaches_its_limit_and_never_exceeds_it() -> None:
    run(1, "read at the staleness limit", "rank killed")


def test_asp_continues_without_a_worker_that_never_returns() -> None:
    run(3, "rank gone for good")


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100))
def test_many_seeds(seed: int) -> None:
    run(seed)
