"""Ordinary scripts for the plain client can run again, lose no push, and get errors that name their mistake."""

import asyncio
import contextlib
import copy
import itertools
import pickle
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver import aio, errors
from paramserver.lab.cluster import Cluster
from tests.process.small import SMALL

UP = {"w": -np.ones(1)}
MODEL = {"initial": {"w": np.zeros(1)}, "optimizer": paramserver.sgd(1), "rank": 0}
NAMES = map("model-{}".format, itertools.count())


@pytest.fixture(scope="module")
def cluster():
    with Cluster(1, options=SMALL) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints) as connected:
        yield connected


@pytest.fixture
def name():
    return next(NAMES)


def weight(client, name):
    return client.model(name).pull(consistency=paramserver.LINEARIZABLE)["w"][0]


def scheduled(client, name, until, **options):
    with client.model(name, **MODEL | options) as model:
        for step, rate in ((0, 2), (2, 0.5), (6, 0.25)):
            assert model.set_learning_rate(rate, from_step=step) == step
        for _ in model.steps(until):
            model.push(UP)


def test_a_schedule_can_be_repeated_after_restarts_and_a_load(client, name, tmp_path):
    for until in (1, 2, 4, 7):
        scheduled(client, name, until)
    assert len(client.describe(name).rates) == 3
    for step in (2, 3):
        with pytest.raises(errors.FailedPrecondition, match="earliest possible step"):
            client.model(name).set_learning_rate(9, from_step=step)
    loaded = client.load(client.save(name, tmp_path / "m.npz").path, name=next(NAMES)).name
    scheduled(client, loaded, 8)
    assert weight(client, loaded) == 6.5


def test_a_schedule_continues_with_another_number_of_ranks(client, name):
    scheduled(client, name, 7)
    with ThreadPoolExecutor(2) as pool:
        list(
            pool.map(
                lambda rank: scheduled(client, name, 8, ranks=2, rank=rank, change=paramserver.Change(ranks=2)), (0, 1)
            )
        )
    assert weight(client, name) == 6.5


def test_all_ranks_can_set_the_schedule_at_once(cluster, client, name):
    def train(rank):
        with paramserver.connect(cluster.endpoints) as own:
            scheduled(own, name, 8, ranks=4, rank=rank)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(train, range(4)))
    assert weight(client, name) == 6.5


def test_a_restarted_member_finishes_the_round_that_its_old_process_began(client, name):
    """Without a grace period, the leader's limit for silent members is shortest."""
    old, new = (client.model(name, **MODEL | {"mode": paramserver.rounds(grace=0), "rank": None}) for _ in range(2))
    old.join()
    while not old._calls.start(old._engine._say_ready(0, 1, old.rank), None, "ready").result().view.weights:
        pass
    old.close(release=False)
    new.join()
    assert new.contribute(UP).result().weights["w"] == 1


def test_the_last_rate_before_a_push_applies_to_that_push(client, name):
    for rate in (3, 5, 3):
        model = client.model(name, **MODEL)
        assert model.set_learning_rate(rate) == 0
    assert model.push_pull(UP).result()["w"] == 3


@pytest.mark.parametrize("mode", [paramserver.bsp(), paramserver.asp(), paramserver.rounds()], ids=str)
def test_leaving_a_with_block_finishes_the_push(cluster, client, name, mode, caplog):
    rounds = mode == paramserver.rounds()

    def push(model):
        if rounds:
            model.join()
        (model.contribute if rounds else model.push)(UP)

    options = MODEL | {"mode": mode, "rank": None if rounds else 0}
    for _ in range(3):
        with paramserver.connect(cluster.endpoints) as own:
            push(own.model(name, **options))
        with client.model(name, **options) as model:
            push(model)
    assert (weight(client, name), caplog.text) == (6, "")


def test_leaving_an_async_with_block_finishes_the_push(cluster, client, name):
    async def main():
        async with aio.connect(cluster.endpoints) as own:
            task = asyncio.create_task((await own.model(name, **MODEL)).push(UP))
            await asyncio.sleep(0)
        return await task

    assert asyncio.run(main()).version == weight(client, name) == 1


def test_the_end_of_a_program_finishes_the_push(cluster, client, name):
    script = f"""
import numpy as np, paramserver
w = np.zeros(1 << 20)
client = paramserver.connect({cluster.endpoints!r})
model = client.model({name!r}, initial=dict(w=w), optimizer=paramserver.sgd(1), rank=0)
model.push(dict(w=w - 1))
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (done.stderr, weight(client, name)) == ("", 1)


def test_close_finishes_the_push(client, name):
    model = client.model(name, **MODEL)
    model.push(UP)
    model.close()
    assert weight(client, name) == 1


@pytest.mark.parametrize("closed", ["model", "client"])
@pytest.mark.parametrize("ending", ["timeout of the push", "timeout of the exit"])
def test_closing_raises_for_a_push_that_cannot_finish(cluster, name, closed, ending, monkeypatch):
    if ending == "timeout of the exit":
        monkeypatch.setattr("paramserver.worker.api.model.loop.EXIT_WAIT_S", 0.01)
    with paramserver.connect(cluster.endpoints) as client:
        model = client.model(name, ranks=2, **MODEL)
        model.push(UP, timeout=0.01 if ending == "timeout of the push" else None)
        with pytest.raises(paramserver.errors.OutcomeUnknown, match=f"step 0 of '{name}' may not have been applied"):
            (model if closed == "model" else client).close()
        with pytest.raises(paramserver.errors.Closed):
            model.pull()


def test_a_push_that_is_abandoned_on_purpose_or_by_an_error_is_only_logged(client, name, caplog):
    first, second = (client.model(name, ranks=3, **MODEL | {"rank": rank}) for rank in (0, 1))
    first.push(UP)
    first.close(release=False)
    second.push(UP)
    with pytest.raises(ZeroDivisionError), contextlib.closing(second):
        raise ZeroDivisionError
    assert caplog.text.count(f"step 0 of {name!r} may not have been applied") == 2


def test_a_program_whose_last_push_fails_finishes_and_exits_with_1(cluster, name, tmp_path):
    """The file that the script has left open is still flushed, and its own exit handler still runs."""
    script = f"""
import atexit, numpy as np, paramserver
notes = open({str(tmp_path / "notes")!r}, "w")
atexit.register(notes.write, "finished")
client = paramserver.connect({cluster.endpoints!r})
model = client.model({name!r}, initial=dict(w=np.zeros(1)), optimizer=paramserver.sgd(1), rank=0, ranks=2)
model.push(dict(w=np.ones(1)), timeout=0.01)
"""
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True)
    assert (done.returncode, (tmp_path / "notes").read_text()) == (1, "finished")
    assert f"step 0 of {name!r} may not have been applied" in done.stderr


def test_a_loop_without_a_push_is_told_how_to_skip_a_batch(client, name, caplog):
    model = client.model(name, **MODEL)
    for _ in itertools.islice(model.steps(1), 300):
        model.accumulate(UP)
    assert not caplog.text
    assert set(itertools.islice(model.steps(1), 300)) == {0}
    assert caplog.text.count("To skip a batch, push zeros") == 1


@pytest.mark.parametrize("mode", [paramserver.asp(), paramserver.ssp(1)], ids=str)
def test_an_asynchronous_pull_contains_an_unfinished_push(client, name, mode):
    model = client.model(name, mode=mode, **MODEL)
    for step in range(10):
        model.push(UP, timeout=1e-6 if step % 2 else None)
        assert model.pull()["w"] == step + 1


@pytest.mark.parametrize("elastic", [False, True])
def test_a_synchronous_pull_does_not_wait_for_an_unfinished_push(client, name, elastic):
    options = MODEL | {"ranks": 2, "mode": paramserver.bsp(elastic=elastic)}
    first, second = (client.model(name, **options | {"rank": rank}) for rank in (0, 1))
    future = first.push(UP)
    assert first.pull().version == first.step == 0
    second.push(UP).result()
    assert future.result().version == first.pull().version == 1


def test_initial_values_give_the_shapes_and_policies_have_names(client, name):
    options = MODEL | {"initial": {"w": [1.0, 2.0], "b": 0.5}, "reduction": "sum", "non_finite": "skip"}
    model = client.model(name, **options)
    assert (model.spec.reduction, model.spec.non_finite) == (paramserver.Reduction.SUM, paramserver.NonFinite.SKIP)
    assert client.model(name, {"w": (2,), "b": 0.0}, **options).pull().flat.tolist() == [1, 2, 0.5]


def test_a_second_client_is_told_that_this_process_holds_the_rank(cluster, client, name):
    client.model(name, **MODEL)
    with paramserver.connect(cluster.endpoints) as second, pytest.raises(errors.RankTaken, match="this process holds"):
        second.model(name, **MODEL)


def test_pickling_a_handle_names_the_alternative(client, name):
    for handle, call in itertools.product((client, client.model(name, **MODEL)), (pickle.dumps, copy.deepcopy)):
        with pytest.raises(TypeError, match=r"connect\(\) in the other process"):
            call(handle)
