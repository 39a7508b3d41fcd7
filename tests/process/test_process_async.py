"""ASP and SSP through the NumPy and asyncio clients, on real servers.

In the counting load, rank r adds 1 to the elements r, r + RANKS, ... with every push. The weights therefore show how
often each block has applied each rank's pushes.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import grpc
import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.v1 import paramserver_pb2 as pb
from tests.process import raw_client
from tests.process.async_helpers import BLOCKS, count_up, counter, counts, unit_gradient
from tests.process.small import SMALL
from tests.process.timeouts import CALM

WORKER = """
import sys
import paramserver
from tests.process.async_helpers import RANKS, count_up
servers, name, rank, steps, session = sys.argv[1:]
with paramserver.connect(servers, timeout=100, session_file=session) as client:
    count_up(client.model(name, rank=int(rank)), int(steps))
"""


@pytest.fixture(scope="module")
def cluster():
    with Cluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def newest(model):
    return model.pull(consistency=paramserver.LINEARIZABLE)


def push_to_first_group(cluster, client, name, rank, step):
    """Push only the first group's blocks and release the rank, like a worker that dies midway. Return those blocks."""
    with raw_client.Client(cluster, "half").open_session() as raw:
        model = raw.call("DescribeModel", pb.DescribeModelRequest(name=name))
        claim, shard = raw.claim_rank(model, rank), model.shards[0]
        blocks = range(shard.first_block, BLOCKS, shard.stride)

        def push(_):
            stream = raw.ranked(model, shard.group, rank, claim)
            for block in blocks:
                stream.push(block, step, raw_client.block_of(unit_gradient(rank)["w"], block))
            stream.finish()

        try:
            raw.following_leaders(push)
        finally:
            raw.command(
                "ReleaseRank", pb.ReleaseRankRequest, model=model.model, rank=rank, lease_epoch=claim.lease_epoch
            )
    return list(blocks)


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.ssp(2)], ids=str)
@pytest.mark.rotating(1)
def test_every_push_counts_once_while_a_leader_and_a_worker_are_killed(cluster, client, mode, tmp_path):
    """Four ranks push 60 times each through both kills. Every block ends with exactly 60 pushes per rank."""
    name, steps = f"counting {mode}", 60
    reader = counter(client, name, mode)
    command = [sys.executable, "-c", WORKER, cluster.endpoints, name, "3", str(steps), str(tmp_path / "session")]
    worker = cluster.start_child(name, command)
    with ThreadPoolExecutor(3) as pool:
        # The threads keep pace with the process, so that both kills happen during training.
        ready = threading.Event()
        work = [pool.submit(count_up, client.model(name, rank=rank), steps) for rank in (0, 1)]
        work.append(pool.submit(count_up, client.model(name, rank=2), steps, lambda: ready.wait(100)))
        try:
            cluster.wait_for(lambda: newest(reader).clocks[3] or None, "a push of the worker process", 100)
        finally:
            ready.set()
        worker.kill()
        killed = cluster.leader_of(reader.groups[0])
        cluster.kill(killed)
        worker = cluster.start_child(f"{name} again", command)
        for future in work:
            future.result()
    cluster.start_server(killed)
    assert worker.wait(100) == 0, worker.last_words()
    assert (counts(newest(reader)) == steps).all()
    assert cluster.command("health", "--wait", "60").returncode == 0


def test_a_rank_waits_in_ssp_and_names_the_slow_ranks(client):
    """With staleness 2, rank 0's third step times out and names rank 1. It completes once rank 1 pushes."""
    fast, slow = (counter(client, "bounded", paramserver.ssp(2), rank, ranks=2) for rank in (0, 1))
    for _ in range(2):
        fast.push_pull(unit_gradient(0)).result()
    with pytest.raises(errors.DeadlineExceeded, match="staleness 2 needs 1 step of every rank, and rank 1 had fewer"):
        fast.push_pull(unit_gradient(0), timeout=0.3).result()
    slow.push(unit_gradient(1)).result()
    assert fast.wait().clocks == (3, 1)


def test_partial_push_survives_checkpoint_and_is_completed(cluster, client, tmp_path):
    """Rank 1 pushes to only one group before a save and load. Its successor repeats the push, which counts once."""
    model = counter(client, "half", paramserver.asp(), 0, optimizer=paramserver.momentum(1.0, 0.0))
    pushed = push_to_first_group(cluster, client, "half", 1, 0)
    weights = model.push_pull(unit_gradient(0)).result()
    expected = np.array([[1, block in pushed, 0, 0] for block in range(BLOCKS)])
    assert 0 < len(pushed) < BLOCKS
    assert (counts(weights) == expected).all()
    assert model.pull(if_newer_than=weights.version) is None
    assert model.save(tmp_path / "half.npz").step == 1
    model.close()
    client.load(tmp_path / "half.npz", replace=True, force=True)
    successor = client.model("half", rank=1)
    assert (counts(successor.pull()) == expected).all()
    assert successor.step == 0
    assert successor.push(unit_gradient(1)).result().duplicates == len(pushed)
    assert (counts(successor.pull(if_newer_than=1)) == [1, 1, 0, 0]).all()
    assert client.model("half", rank=0).step == 1


def test_checkpoint_during_async_training_is_consistent(client, tmp_path):
    """A model is saved while two ranks push. Its blocks differ by at most one push per rank."""
    models = [counter(client, "saved", paramserver.asp(), rank) for rank in range(2)]
    saved = threading.Event()

    def train(model):
        while not saved.is_set():
            model.push(unit_gradient(model.rank)).result()

    with ThreadPoolExecutor(2) as pool:
        work = [pool.submit(train, model) for model in models]
        try:
            client.model("saved").pull(min_version=4)
            client.save("saved", tmp_path / "saved.npz")
        finally:
            saved.set()
    assert [future.result() for future in work] == [None, None]
    client.load(tmp_path / "saved.npz", name="loaded")
    weights = client.model("loaded").pull()
    assert weights.version >= 4
    assert weights.versions == tuple(counts(weights).sum(axis=1))
    assert np.ptp(counts(weights), axis=0).max() <= 1


def test_rate_changes_and_hyperparameters_apply_per_push(client):
    """A new learning rate applies to a slow rank's next push. With parameter groups, each push sets its own rate."""
    fast, slow = (counter(client, "rates", paramserver.asp(), rank) for rank in (0, 1))
    count_up(fast, 3)
    fast.set_learning_rate(4.0)
    assert (counts(slow.push_pull(unit_gradient(1)).result()) == [3, 4, 0, 0]).all()
    first, second = (counter(client, "plans", paramserver.asp(), rank, param_groups=[]) for rank in (0, 1))
    first.push(unit_gradient(0), hyperparameters={"lr": 2}).result()
    assert (counts(second.push_pull(unit_gradient(1), hyperparameters={"lr": 3}).result()) == [2, 3, 0, 0]).all()


def test_asyncio_workers_take_any_free_rank(cluster):
    """Two asyncio clients open the model with `rank="any"`. They get ranks 0 and 1, and all pushes count."""

    async def train(client):
        model = await counter(client, "awaited", paramserver.asp(), "any")
        for _ in range(3):
            await model.push_pull(unit_gradient(model.rank))
        return model

    async def main():
        async with paramserver.aio.connect(cluster.endpoints, timeout=100) as first_client:
            async with paramserver.aio.connect(cluster.endpoints, timeout=100) as second_client:
                model, _ = await asyncio.gather(train(first_client), train(second_client))
                return await model.pull(consistency=paramserver.LINEARIZABLE)

    assert (counts(asyncio.run(main())) == [3, 3, 0, 0]).all()


def test_async_modes_reject_invalid_and_synchronous_options(client, tmp_path):
    """Invalid staleness values and features that need a common step raise specific errors. The model still trains."""
    for wrong in (-1, 1.5, True, None):
        with pytest.raises(errors.InvalidArgument, match=r"staleness .*expected an integer from 0"):
            paramserver.ssp(wrong)
    with pytest.raises(errors.InvalidArgument, match=r"max_grad_norm.*clip_norm"):
        counter(client, "rejecting", paramserver.asp(), 0, max_grad_norm=1.0)
    with pytest.raises(errors.InvalidArgument, match="fixed ranks"):
        counter(client, "rejecting", paramserver.ssp(1), "any")
    model = counter(client, "rejecting", paramserver.ssp(1), 0)
    with pytest.raises(errors.SpecMismatch, match="staleness 1, but the request has staleness 2"):
        counter(client, "rejecting", paramserver.ssp(2))
    for call, pattern in (
        (lambda: model.pull(version=0), "version=0.*asynchronous"),
        (lambda: model.save(tmp_path / "no.npz", step=5), "step: .*asynchronous"),
        (lambda: model.set_learning_rate(0.1, from_step=5), "from_step: .*asynchronous"),
        (lambda: model.gather(1, step=0), "gather.*asynchronous"),
        (lambda: model.push(unit_gradient(0), step=1), "step 1 cannot be pushed"),
    ):
        with pytest.raises(errors.ParameterServerError, match=pattern):
            call()
    assert model.push_pull(unit_gradient(0)).result().clocks == (1, 0, 0, 0)


def test_server_rejects_push_that_skips_a_step(cluster, client):
    """A raw client pushes step 1 before step 0. It gets FAR_AHEAD, and nothing is applied."""
    reader = counter(client, "gap", paramserver.asp())
    with pytest.raises(grpc.RpcError, match="rank 2 pushed step 1, but its next step is 0") as caught:
        push_to_first_group(cluster, client, "gap", 2, 1)
    assert raw_client.detail(caught.value).reason == "FAR_AHEAD"
    assert not counts(newest(reader)).any()


def test_second_claim_of_rank_is_rejected_or_fences_first(cluster, client):
    """Another session cannot claim a held rank. The same session can, and the first handle's next push then fails."""
    first = counter(client, "twice", paramserver.asp(), 0)
    count_up(first, 2)
    with paramserver.connect(cluster.endpoints) as other, pytest.raises(errors.RankTaken, match="rank 0"):
        other.model("twice", rank=0)
    second = client.model("twice", rank=0)  # the same session takes the rank over, as after a restart
    with pytest.raises(errors.RankTaken, match="taken over"):
        first.push_pull(unit_gradient(0)).result()
    assert (counts(second.push_pull(unit_gradient(0)).result()) == [3, 0, 0, 0]).all()
