"""Embedding tables in ASP and SSP, on real servers. Each push of rank r adds 1 to column r of the rows of all KEYS."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import numpy as np
import pytest

import paramserver
from paramserver import errors
from paramserver.admin import backup
from paramserver.admin.requests import Admin
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.lab.simulation.table_reference import ReferenceTable
from paramserver.worker.checkpoint import files
from paramserver.worker.push.shard_push import ShardPush
from tests.abandoning import abandon_push
from tests.process.every_group import EveryGroupCluster
from tests.process.small import SMALL
from tests.process.timeouts import CALM

RANKS = 3
KEYS = np.arange(2000)
"""With blocks of 4,096 bytes, each part's share of a push is several log entries."""
DENSE = {"w": np.zeros(RANKS, np.float32)}


@pytest.fixture(scope="module")
def cluster():
    with EveryGroupCluster(options=ServerOptions(flags=(*SMALL.flags, *CALM))) as running:
        yield running


@pytest.fixture
def client(cluster):
    with paramserver.connect(cluster.endpoints, timeout=100) as connected:
        yield connected


def opened(client, name, mode, rank=None, *, dense=True, optimizer=None):
    table = paramserver.table(RANKS, optimizer or paramserver.sgd(1.0), max_rows=10_000, buckets=8, init_scale=0.0)
    tensors = {"tensors": DENSE, "optimizer": paramserver.sgd(1.0), "initial": DENSE} if dense else {}
    return client.model(name, tables={"ids": table}, mode=mode, ranks=RANKS, rank=rank, block_bytes=4096, **tensors)


def push(model):
    gradient = -np.eye(RANKS, dtype=np.float32)[model.rank]
    return model.push_pull(
        {"w": gradient} if model.spec.tensors else {}, rows={"ids": (KEYS, np.tile(gradient, (len(KEYS), 1)))}
    )


def count_up(model, steps):
    for step in model.steps(steps):
        rows = model.tables["ids"].lookup(KEYS)
        assert (rows[:, model.rank] >= step).all()
        assert model.spec.mode.name == "ASP" or rows.min() >= step - model.spec.staleness
        push(model).result()


@pytest.mark.parametrize(("mode", "dense"), [(paramserver.asp(), False), (paramserver.ssp(1), True)], ids=str)
@pytest.mark.rotating(1)
def test_every_push_counts_once_through_a_failover_and_an_abandoned_step(cluster, client, mode, dense):
    """A leader is killed, and rank 2 restarts with a push in flight. Every row ends with 25 pushes per rank."""
    name, steps = f"counting {mode}", 25
    models = [opened(client, name, mode, rank, dense=dense) for rank in range(RANKS)]
    reader = client.model(name)
    with ThreadPoolExecutor(2) as pool:
        work = [pool.submit(count_up, model, steps) for model in models[:2]]
        count_up(models[2], 5)
        push(models[2])
        killed = cluster.leader_of(reader.groups[-1])
        cluster.kill(killed)
        models[2].close(release=False)
        count_up(client.model(name, rank=2), steps)
        assert [future.result() for future in work] == [None, None]
    cluster.start_server(killed)
    assert (reader.tables["ids"].lookup(KEYS, consistency=paramserver.LINEARIZABLE) == steps).all()
    weights = reader.pull(consistency=paramserver.LINEARIZABLE)
    assert weights.clocks == (steps,) * RANKS
    assert not dense or (weights["w"] == steps).all()
    assert cluster.command("health", "--wait", "60").returncode == 0


@pytest.mark.parametrize("dense", [False, True])
def test_partial_push_survives_checkpoint_and_is_completed(cluster, client, dense, tmp_path, monkeypatch):
    """Rank 1 sends only some rows before a save and load. Its successor repeats the push, which counts once per row."""
    name = f"half {dense}"
    first, dying = (opened(client, name, paramserver.asp(), rank, dense=dense) for rank in (0, 1))
    count_up(first, 2)
    run_from = ShardPush.run_from
    with monkeypatch.context() as patch:
        patch.setattr(ShardPush, "run_from", lambda self, *at: None if self.blocks.position else run_from(self, *at))
        push(dying)
        abandon_push(dying)

        def half():
            rows = first.tables["ids"].lookup(KEYS, consistency=paramserver.LINEARIZABLE)
            return [rows] if rows[:, 1].any() else None

        [before] = cluster.wait_for(half, "half a push", 100)
        dying.close()
    assert not before[:, 1].all()
    first.save(tmp_path / "half.npz")
    first.close()
    client.load(tmp_path / "half.npz", replace=True, force=True)
    compared = backup._compared(client, Admin(list(client.nodes.values())), files.read(tmp_path / "half.npz"))
    assert (bool(compared.nodes), compared.differing, compared.trained) == (True, [], False)
    successor = client.model(name, rank=1)
    assert (successor.step, client.model(name, rank=0).step) == (0, 2)
    assert (successor.tables["ids"].lookup(KEYS) == before).all()
    push(successor).result()
    assert (successor.tables["ids"].lookup(KEYS) == [2, 1, 0]).all()
    with mock.patch.object(files, "write", wraps=files.write) as write:
        successor.save(tmp_path / "complete.npz")
    assert write.call_args.args[1].tables[0].updates == 3, "a part has counted the repeated push twice"


def test_partial_push_survives_backup_and_is_completed(tmp_path):
    """A stored checkpoint with a partial push is loaded, backed up and restored. Rank 1 then completes the push."""
    options, directory = ServerOptions(flags=(*SMALL.flags, *CALM, "--groups", "3")), str(tmp_path / "backup")
    with Cluster(1, options=options) as old, paramserver.connect(old.endpoints, timeout=100) as client:
        client.load(Path(__file__).parents[1] / "compat" / "checkpoint-6-async.npz", name="stored")
        assert old.command("backup", "create", directory, timeout_s=100).returncode == 0
    with Cluster(1, options=options) as new, paramserver.connect(new.endpoints, timeout=100) as client:
        assert new.command("backup", "restore", directory, timeout_s=100).returncode == 0
        successor = client.model("stored", rank=1)
        assert 0 < successor.tables["ids"].lookup(KEYS)[:, 1].sum() < len(KEYS)
        assert push(successor).result()["w"].tolist() == [2, 1, 0]
        assert (successor.tables["ids"].lookup(KEYS) == [2, 1, 0]).all()


def test_sequential_pushes_match_reference_with_one_step_per_push(client):
    """Two ranks push one at a time with Adam. After each push, the rows are bit-identical to the reference table."""
    models = [opened(client, "in turn", paramserver.asp(), rank, optimizer=paramserver.adam(0.1)) for rank in (0, 1)]
    reference, source = ReferenceTable(models[0].spec.tables[0]), np.random.default_rng(0)
    for rank in (0, 0, 1, 0, 1):
        rows = source.integers(0, 50, 40), source.normal(size=(40, RANKS)).astype(np.float32)
        models[rank].push(DENSE, rows={"ids": rows}).result()
        reference.step([rows], 1)
        assert models[rank].tables["ids"].lookup(KEYS[:50]).tobytes() == reference.lookup(KEYS[:50]).tobytes()
    with pytest.raises(errors.InvalidArgument, match=r"version=3.*asynchronous"):
        models[0].tables["ids"].lookup(KEYS, version=3)
