"""Writes, deletions and changes of tables on simulated clusters under faults (T8 edits-once, T9 whole-changes)."""

from functools import partial

import pytest

from tests.simulation.seeds import run_until
from tests.simulation.table_changes import run_cohorts_seed, run_edits_seed


@pytest.mark.timeout(600)
@pytest.mark.rotating(1)
@pytest.mark.parametrize("protocol", ["raft", "paxos"])
def test_edits_apply_once_and_changes_are_atomic(protocol):
    run_until(partial(run_edits_seed, protocol=protocol), "write", "delete", "changes made", times=2)


@pytest.mark.long
@pytest.mark.parametrize("protocol", ["raft", "paxos"])
@pytest.mark.parametrize("seed", range(60))
def test_many_seeds_pass_with_edits(seed, protocol):
    run_edits_seed(seed, protocol).raise_if_failed()


def test_blocks_with_several_cohorts_train_like_the_reference():
    run_until(run_cohorts_seed, "cohorts")
