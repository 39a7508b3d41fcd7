"""A step behaves the same whether the waiting thread or a lane's thread drives it (`worker/transport/push_lane.py`)."""

from __future__ import annotations

import asyncio
import itertools
import queue
import random
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
import paramserver.aio
from paramserver import errors
from paramserver.lab.chaos import asynchronous
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.push.shard_push import ShardPush
from tests.process.small import SMALL
from tests.process.timeouts import CALM

ONES = {"w": np.full(4, -1, np.float32)}
ROWS = {"t": (np.arange(3), np.full((3, 1), -1, np.float32))}
NAMES = (f"driven {number}" for number in itertools.count())


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def table_only():
    tables = {"t": paramserver.table(1, paramserver.sgd(1.0), max_rows=100, init_scale=0)}
    return {"tables": tables, "mode": paramserver.asp(), "ranks": 1, "rank": 0}


def settings(**more):
    dense = {"optimizer": paramserver.sgd(1.0), "initial": {"w": np.zeros(4, np.float32)}}
    return table_only() | dense | more


def started(client, name=None, **more):
    """Return a model after its first push, so that its stream is open."""
    model = client.model(name or next(NAMES), **settings(**more))
    model.push(ONES, rows=ROWS, position=1).result()
    return model


def push(model, **options):
    return model.push_pull(ONES, rows=ROWS, position=model.position + 1, **options)


def counts(model):
    return {model.position, model.step, *model.pull()["w"], *model.tables["t"].lookup(ROWS["t"][0])[:, 0]}


def test_push_completes_without_a_call_that_waits_and_calls_back_on_the_callback_thread(client):
    model, called = started(client), queue.SimpleQueue()
    for step in range(2, 20):
        push(model).add_done_callback(lambda done: called.put((done.result()["w"][0], threading.current_thread())))
        value, thread = called.get()
        assert value == step
        assert "lane" not in thread.name
    assert counts(model) == {19}


@pytest.mark.parametrize("values", [0, 4, 40_000, 200_000])
def test_any_mix_of_waiting_polling_and_callbacks_gets_every_response(client, values):
    """The thread that receives depends on the call. Large weights need several reads."""
    source, dense = random.Random(values), {"w": np.full(values, -1, np.float32)} if values else {}
    model = client.model(
        next(NAMES), **settings(initial={"w": np.zeros(values, np.float32)}) if values else table_only()
    )
    called = queue.SimpleQueue()
    for step in range(1, 60):
        future, how = model.push_pull(dense, rows=ROWS, position=step), source.randrange(7)
        while how == 0 and not future.done():
            pass
        if how == 1:
            future.add_done_callback(called.put)
            assert called.get() is future
        if how == 2:
            assert model.tables.lookup_later({"t": [0]}).result()["t"][0, 0] == step
        assert (future.result().flat == step).all()
    assert (model.position, model.tables["t"].lookup([0])[0, 0]) == (59, 59)


def test_push_that_no_call_asks_about_completes(cluster, client):
    model = started(client)
    for _ in range(3):
        push(model).result()
    push(model)
    cluster.wait_for(lambda: model.step == 5, "the step", 100)


def test_reads_during_a_push_include_it(client):
    model = started(client)
    for step in range(2, 30):
        future = push(model)
        seen = model.tables["t"].lookup([0])[0, 0] if step % 2 else model.pull()["w"][0]
        assert (seen, future.result()["w"][0]) == (step, step)


def test_slow_push_times_out_with_its_cause_and_can_be_resumed(client):
    model = started(client, name := next(NAMES), mode=paramserver.ssp(1), ranks=2)
    with pytest.raises(errors.DeadlineExceeded, match="rank 1"):
        push(model, timeout=1).result()
    other = started(client, name, mode=paramserver.ssp(1), ranks=2, rank=1)
    assert (model.wait()["w"][0], model.position, other.position) == (3, 2, 1)


def test_closing_ends_a_push_that_waits(client):
    model = started(client, mode=paramserver.ssp(1), ranks=2)
    future = push(model)
    model.close(release=False)
    with pytest.raises(errors.OutcomeUnknown):
        future.result()


def test_a_small_step_needs_no_other_thread(client, monkeypatch):
    """Unless the reply arrives before the script waits, the script's thread sends and receives, and the loop sleeps."""
    model, threads = started(client), []
    for name in ("run_from", "handle"):
        method = getattr(ShardPush, name)
        recorded = lambda *given, method=method: threads.append(threading.current_thread()) or method(*given)  # noqa: E731
        monkeypatch.setattr(ShardPush, name, recorded)
    while set(threads) != {threading.current_thread()}:
        threads.clear()
        push(model).result()


@pytest.mark.parametrize("values", [4, 3_000_000])
def test_a_clipped_step_advances_while_the_script_computes(cluster, client, values):
    """The leaders wait for the release of several blocks, which the lanes' threads send without any further call."""
    initial = {"w": np.zeros(1024 + values, np.float32)}
    options = {"param_groups": [{"params": ["w"]}], "max_grad_norm": 1.0, "block_bytes": 4096 if values == 4 else None}
    model = client.model(next(NAMES), optimizer=paramserver.sgd(1.0), initial=initial, ranks=1, rank=0, **options)
    for step in range(1, 4):
        future = model.push_pull({"w": np.ones(1024 + values, np.float32)})
        cluster.wait_for(lambda step=step: model.step == step, "the step", 100)
        assert np.linalg.norm(future.result()["w"].astype(np.float64)) == pytest.approx(step, rel=1e-4)


def test_asyncio_client(cluster):
    async def train():
        async with await paramserver.aio.connect(cluster.endpoints, timeout=100) as client:
            model = await client.model(next(NAMES), **settings())
            seen = [(await model.push_pull(ONES, rows=ROWS, position=step))["w"][0] for step in range(5)]
            return seen, model.position

    assert asyncio.run(train()) == ([1, 2, 3, 4, 5], 4)


def test_every_push_counts_once_while_leaders_are_killed_and_ranks_join():
    ranks, stopped = 4, threading.Event()
    with (
        Cluster(options=SMALL) as cluster,
        paramserver.connect(cluster.endpoints, timeout=100) as client,
        ThreadPoolExecutor(ranks) as threads,
    ):
        models, workers = [], []

        def work(model):
            while not stopped.is_set():
                rows = {asynchronous.TABLE: (asynchronous.KEYS, asynchronous.gradient(ranks, model.rank, model.step))}
                model.push(rows=rows, position=model.step + 1).result()

        def train():
            goals = [model.step + 10 for model in models]
            cluster.wait_for(
                lambda: (
                    all(one.step >= goal for one, goal in zip(models, goals, strict=True))
                    or any(one.done() for one in workers)
                ),
                "steps",
                100,
            )

        try:
            for rank in range(ranks):
                models.append(asynchronous.open_model(client, "killed", ranks, rank))
                workers.append(threads.submit(work, models[-1]))
                train()
            (shard,) = models[0]._engine.model.shards
            cluster.kill(cluster.leader_of(shard.group))
            train()
        finally:
            stopped.set()
        assert [one.result() for one in workers] == [None] * ranks
        rows = client.model("killed").tables[asynchronous.TABLE].lookup(asynchronous.KEYS)
        for rank, model in enumerate(models):
            model.close()
            with client.model("killed", rank=rank) as again:
                assert asynchronous.problem(rows, rank, again.position) == ""
