"""Writes, deletions and changes of tables on simulated clusters under faults (T8 edits-once, T9 whole-changes)."""

from contextlib import closing
from functools import partial
from unittest.mock import AsyncMock

import pytest

from paramserver.errors import FailedPrecondition
from paramserver.server.features import FENCED_EDITS
from paramserver.worker.cluster.catalogue import Catalogue
from tests.process.changes_helpers import day
from tests.simulation.api.cluster import SimulatedCluster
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


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_a_division_fences_only_if_every_server_can_apply_the_fence(monkeypatch, is_upgraded):
    """The division fails at its end, so the old model keeps the fence, and the servers then reject a downgrade."""

    def divide():
        day(client := cluster.connect(), "divided")
        monkeypatch.setattr(Catalogue, "open", AsyncMock(side_effect=FailedPrecondition("interrupted")))
        with pytest.raises(FailedPrecondition, match="interrupted"):
            client.divide("divided")

    with closing(SimulatedCluster(nodes=3, groups=1)) as cluster:
        if not is_upgraded:
            del cluster.machines[2].features[FENCED_EDITS]
        cluster.run(cluster.start)
        cluster.run(divide)
        required = [FENCED_EDITS in one.server.transport.introductions.in_use() for one in cluster.machines]
    assert required == [is_upgraded] * 3


def test_blocks_with_several_cohorts_train_like_the_reference():
    run_until(run_cohorts_seed, "cohorts")
