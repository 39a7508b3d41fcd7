"""Linearizable lookups beside a replica that seems current, but is not (R11 quorum-reads, R14 second-reads)."""

import asyncio
import copy
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.errors import DeadlineExceeded
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.observe.reads import read_labels
from paramserver.server.reads.by_name.routing import Router
from paramserver.server.reads.local_rows import LocalRows
from paramserver.server.reads.pull import PullService
from paramserver.worker.pull.replicas import PullPolicy, ReplicaChooser
from paramserver.worker.push.shard_push import ShardPush
from tests.process.every_group import divide_all_tables
from tests.simulation.api.cluster import SimulatedCluster
from tests.simulation.api.reader_calls import HOLDERS, SPARE, ClusterWithSpare, get_rows, matrices

KEYS = np.arange(48)
CLUSTERS = {
    "one group": lambda: SimulatedCluster(nodes=3, groups=1),
    "no server has every group": lambda: SimulatedCluster(nodes=4, groups=4),
    "with a spare": ClusterWithSpare,
}


@pytest.fixture
def cluster(request, monkeypatch):
    divide_all_tables(monkeypatch.setattr)
    with closing(CLUSTERS[request.param]()) as simulated:
        for machine in simulated.machines:
            machine.config = replace(machine.config, heal_after=0)
        simulated.run(simulated.start)
        yield simulated


def on(name):
    return pytest.mark.parametrize("cluster", [name], indirect=True)


def trained(cluster):
    """Return a worker of a synchronous model whose rows are 1 on every replica."""
    tables = {"t": paramserver.table(1, paramserver.sgd(1.0), max_rows=1000, buckets=8, init_scale=0)}
    add_one(worker := cluster.connect().model("m", tables=tables, rank=0)).result()
    sleep(1)
    return worker


def add_one(worker, keys=KEYS):
    return worker.push(rows={"t": (keys, np.full((len(keys), 1), -1, np.float32))})


def begin_half_a_step(cluster, worker, monkeypatch):
    """Let a step that changes other keys reach all parts but the first."""
    send = ShardPush.run_from
    monkeypatch.setattr(ShardPush, "run_from", lambda self, *at: send(self, *at) if self.blocks.position else None)
    add_one(worker, KEYS + len(KEYS))
    sleep(2)
    shards = [shard for machine in cluster.machines for shard in machine.server.parts.shards_here()]
    assert {shard.block_versions[-1].version for shard in shards} == {1, 2}


def values(handle, consistency=paramserver.LINEARIZABLE, timeout=10):
    return set(handle.tables["t"].lookup(KEYS, consistency=consistency, timeout=timeout)[:, 0])


@on("no server has every group")
@pytest.mark.parametrize("policy", [PullPolicy.LEAST_OUTSTANDING, PullPolicy.ROUND_ROBIN], ids=["prepared", "gRPC"])
@pytest.mark.parametrize(
    ("value", "consistency"), [(0, paramserver.LINEARIZABLE), (7, paramserver.bounded(500))], ids=["delete", "write"]
)
def test_a_lookup_during_half_a_step_includes_an_edit_that_one_replica_lacks(
    cluster, monkeypatch, policy, value, consistency
):
    worker, editor = trained(cluster), cluster.connect().model("m").tables["t"]
    monkeypatch.setattr(ReplicaChooser, "note_failure", lambda *_: None)  # A failed server is avoided only briefly.
    with cluster.cut_off(cluster.machines[1:2]):
        editor.write(KEYS, np.full((len(KEYS), 1), value, np.float32)) if value else editor.delete(KEYS)
        begin_half_a_step(cluster, worker, monkeypatch)
        for _ in range(8):  # The clients begin with different servers.
            handle = cluster.connect(policy=policy).model("m")
            handle.tables["t"].lookup(KEYS, version=1)  # The handle keeps these servers for exact versions.
            assert values(handle, consistency) == {value}


@on("with a spare")
def test_get_rows_during_half_a_step_includes_a_deletion_that_one_replica_lacks(cluster, monkeypatch):
    """The spare reaches every replica, and always asks the one that is cut off from the others first."""
    worker, client = trained(cluster), cluster.connect()
    monkeypatch.setattr(Router, "_order", lambda *_: list(HOLDERS))
    cluster.fleet.world.network.cut([(1, 2), (2, 1), (1, 3), (3, 1)])
    client.model("m").tables["t"].delete(KEYS)
    begin_half_a_step(cluster, worker, monkeypatch)
    response = get_rows(client, SPARE, "m", {"t": KEYS})
    assert (response.version, matrices(response)["t"].any()) == (1, False)


@on("one group")
def test_an_older_copy_of_a_data_directory_confirms_no_lookup(cluster):
    """The two servers that respond both lack the second push. One of them has acknowledged it before."""
    worker, (lost, copied, behind) = trained(cluster), cluster.machines
    copied.kill("the test")
    older = copy.deepcopy(copied.filesystem)
    copied.start()
    sleep(2)
    handles = [cluster.connect().model("m") for _ in range(4)]
    with cluster.cut_off([behind]):
        add_one(worker).result()
        for machine in (lost, copied):
            machine.kill("the test")
        copied.mount(older)
        copied.start()
        sleep(1)
        for handle in handles:
            with pytest.raises(DeadlineExceeded):
                values(handle, timeout=3)


@on("one group")
def test_a_lookup_that_the_client_cannot_confirm_has_no_staleness_in_the_metrics(cluster):
    """The last server of three returns rows to quorum reads, and the clients discard them."""
    trained(cluster)
    handles = [cluster.connect().model("m") for _ in range(6)]
    for handle in handles:
        assert values(handle) == {1}
    last, *others = cluster.machines
    counts = last.server.parts.load.reads.totals[read_labels("m", "lookup", linearizable=True)]
    before = counts.copy()
    for machine in others:
        machine.cut_power("a fault")
    for handle in handles:
        with pytest.raises(DeadlineExceeded):
            values(handle, timeout=2)
    added = counts.since(before)
    assert any(added.durations)
    assert not any(added.ages)


@on("one group")
def test_a_quorum_read_does_not_count_a_step_that_is_applied_after_its_version_was_chosen(cluster, monkeypatch):
    """A follower lacks the second push when the lookups arrive, and applies it before it responds."""
    worker, frames = trained(cluster), PullService.frames
    handles = [cluster.connect().model("m") for _ in range(6)]
    for handle in handles:
        assert values(handle) == {1}

    async def slow_frames(*arguments):
        async for frame in frames(*arguments):
            await asyncio.sleep(0.35)
            yield frame

    monkeypatch.setattr(LocalRows, "at_once", lambda *_: None)
    monkeypatch.setattr(PullService, "frames", slow_frames)
    follower = next(machine for machine in cluster.machines if not machine.handles[1].leads)
    with cluster.cut_off([follower]):
        add_one(worker).result()
        lookups = [cluster.start_thread(values, handle) for handle in handles]
        sleep(0.02)
    assert [lookup.result() for lookup in lookups] == [{2}] * len(handles)
