"""Locks and barriers on simulated clusters, while servers fail and clients are killed or paused.

Every run checks L1 one-holder, L2 holder-knows-first, L3 rising-tokens and L4 live-parties.
"""

from functools import partial

import pytest

from paramserver.lab.simulation.campaign import LOCKS, run_one
from tests.simulation.seeds import run_until

REQUIRED_EVENTS = (
    "locks granted",
    "locks lost",
    "waits given up",
    "contender killed",
    "contender paused",
    "leaders killed under a holder",
    "party killed",
    "barriers passed",
    "barriers repeated",
)


@pytest.mark.timeout(200)
def test_locks_exclude_and_barriers_wait_under_faults() -> None:
    run_until(partial(run_one, kind=LOCKS), *REQUIRED_EVENTS, times=2)


@pytest.mark.long
@pytest.mark.timeout(1200)
def test_many_seeds_pass() -> None:
    for seed in range(60):
        run_one(seed, kind=LOCKS).raise_if_failed()
