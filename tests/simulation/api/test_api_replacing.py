"""A load replaces a model only if a deletion could remove it (M5 replacing-is-deleting)."""

import asyncio
import contextlib
import random

import numpy as np
import pytest

import paramserver
from paramserver.errors import FailedPrecondition, InvalidArgument, NotFound
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.model.replacement import Replacement
from paramserver.server.catalogue.commands import ModelOpened
from paramserver.server.catalogue.leader import CatalogueLeader
from paramserver.worker.checkpoint import files
from paramserver.worker.cluster.leader_calls import LeaderCalls
from tests.simulation.seeds import new_seeds

OPTIONS = {"optimizer": paramserver.sgd(1.0), "initial": {"w": np.zeros(4, np.float32)}}
STEP = {"w": -np.ones(4, np.float32)}


def trained(client, path, **options):
    """Return rank 0 of a model at step 3, whose step 1 is saved in `path`."""
    model = client.model("m", rank=0, **OPTIONS, **options)
    for step in range(3):
        if step == 1:
            model.save(path)
        model.push_pull(STEP).result()
    return model


def stored(client, name="m"):
    return client.model(name).pull(consistency=paramserver.LINEARIZABLE)["w"][0]


@pytest.mark.parametrize("mode", [None, paramserver.asp()], ids=["synchronous", "asp"])
def test_a_load_needs_replace_and_while_ranks_are_held_also_force(cluster, client, tmp_path, mode):
    operator, path, sent = cluster.connect(), tmp_path / "m.npz", []
    model = trained(client, path, mode=mode)
    for loader in (operator, client):
        for options in ({}, {"replace": True}):
            with pytest.raises(FailedPrecondition, match=r"while workers hold its rank 0.*--replace.*--force"):
                loader.load(path, progress=lambda *done: sent.append(done), **options)
    model.close()
    with pytest.raises(FailedPrecondition, match=r"delete what was trained.*pass --replace \(replace=True\)"):
        operator.load(path)
    with pytest.raises(InvalidArgument, match="without replace=True"):
        operator.load(path, force=True)
    assert (stored(operator), sent) == (3, [])

    assert operator.load(path, replace=True).step == stored(operator) == 1
    with pytest.raises(FailedPrecondition, match="delete what was trained"):
        operator.load(path)
    client.model("m", rank=0).push_pull(STEP).result()
    assert operator.load(path, replace=True, force=True).step == stored(operator) == 1


def test_a_load_needs_no_flag_for_initial_values_but_does_for_written_rows(client, tmp_path):
    trained(client, tmp_path / "m.npz").close()
    client.model("unused", **OPTIONS).close()
    assert client.load(tmp_path / "m.npz", name="unused").step == 1

    table = client.model("rows", tables={"t": paramserver.table(1, paramserver.sgd(1.0), max_rows=9)}).tables["t"]
    client.save("rows", tmp_path / "rows.npz")
    table.write([5], np.full((1, 1), 7.0))
    with pytest.raises(FailedPrecondition, match="trained or written"):
        client.load(tmp_path / "rows.npz", max_rows={"t": 99})
    assert (table.lookup([5])[0, 0], client.describe("rows").spec.tables[0].max_rows) == (7, 9)


@pytest.mark.parametrize("stated", [Replacement.OWN, Replacement.UNSTATED])
def test_a_worker_replaces_its_own_model_only_before_the_first_step(cluster, client, tmp_path, monkeypatch, stated):
    """The adapters load weights in this way. Release 0.12.0 does not state what a load may replace."""
    call = LeaderCalls.call

    def stating(calls, method, request, *arguments, **options):
        if hasattr(request, "replacement"):
            request.replacement = stated
        return call(calls, method, request, *arguments, **options)

    monkeypatch.setattr(LeaderCalls, "call", stating)
    trained(client, tmp_path / "m.npz").close()
    client.delete("m")
    checkpoint = files.read(tmp_path / "m.npz")

    def load(loader):
        return loader._calls.result(loader._start_replace(checkpoint, None))

    client.model("m", rank=0, **OPTIONS)
    with pytest.raises(FailedPrecondition, match="workers hold its rank 0"):
        load(cluster.connect())
    for _ in range(2):
        load(client)
        model = client.model("m", rank=0)
    model.push_pull(STEP).result()
    with pytest.raises(FailedPrecondition, match="delete what was trained"):
        load(client)
    assert stored(client) == 2


def delay_switches(monkeypatch, wait):
    """Await `wait()` between the leader's check of a load and the proposal of the command that moves the name."""
    commit_for = CatalogueLeader.commit_for

    async def delayed(leader, caller, command):
        if isinstance(command, ModelOpened):
            await wait()
        return await commit_for(leader, caller, command)

    monkeypatch.setattr(CatalogueLeader, "commit_for", delayed)


@pytest.mark.parametrize("replace", [False, True])
def test_a_worker_that_joins_after_the_leaders_check_stops_the_load(cluster, client, tmp_path, monkeypatch, replace):
    trained(client, tmp_path / "m.npz").close()
    client.model("late", **OPTIONS).close()
    delay_switches(monkeypatch, lambda: asyncio.sleep(2))
    loading = cluster.start_thread(lambda: cluster.connect().load(tmp_path / "m.npz", name="late", replace=replace))
    sleep(1)
    model = client.model("late", rank=0)
    for _ in range(2):
        model.push_pull(STEP).result()
    with pytest.raises(FailedPrecondition, match=r"workers hold its rank 0.*--force"):
        loading.result()
    assert model.push_pull(STEP).result()["w"][0] == 3


@pytest.mark.parametrize("seed", new_seeds("loads beside workers"))
def test_no_load_without_force_removes_a_model_under_its_worker(cluster, client, tmp_path, monkeypatch, seed):
    """A worker joins and leaves at random while an operator loads. Only a load with `replace` succeeds."""
    source, operator, path = random.Random(seed), cluster.connect(), tmp_path / "m.npz"
    trained(client, path).close()
    delay_switches(monkeypatch, lambda: asyncio.sleep(source.choice((0, 0.2, 1))))

    def work():
        for _ in range(12):
            sleep(source.uniform(0, 1.5))
            try:
                model = client.model("m", rank=0)
            except FailedPrecondition, NotFound:  # A load came before the claim of the rank.
                continue
            with model:
                for _ in range(3):
                    model.push_pull(STEP).result()
                    sleep(source.uniform(0, 0.3))

    worker = cluster.start_thread(work)
    while not worker.done():
        replace = source.random() < 0.7
        with contextlib.suppress(FailedPrecondition):
            operator.load(path, replace=replace)
            assert replace, "a load without the flag has replaced a trained model"
        sleep(source.uniform(0, 0.5))
    worker.result()
