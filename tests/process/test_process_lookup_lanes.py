"""Lookups over data connections (lanes) that stay open, with servers that fail or do not offer them."""

import tarfile
from functools import partial
from pathlib import Path

import numpy as np

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.worker.tables.lookup import RowReader
from tests.process.small import SMALL

KEYS = np.arange(5000)
GRADIENT = {"ids": (KEYS, np.repeat(-KEYS[:, None], 32, axis=1).astype(np.float32))}


def opened(client):
    table = paramserver.table(32, paramserver.sgd(1.0), max_rows=100_000, init_scale=0)
    return client.model("lanes", tables={"ids": table}, ranks=1, rank=0)


def assert_rows(model, rows, keys=KEYS):
    assert (rows["ids"] == np.where(keys < len(KEYS), keys, 0)[:, None] * model.step).all()


def step(model, meanwhile=lambda: None):
    """Push a step and request the next rows with it. Return whether they arrived without a separate lookup."""
    with model.tables._ahead({"ids": KEYS}, model.step + 1) as receive:
        meanwhile()
        model.push_pull({}, rows=GRADIENT).result()
        rows = receive()
    assert_rows(model, rows or model.tables.lookup({"ids": KEYS}))
    return rows is not None


def test_lanes_serve_lookups_and_reopen_after_faults(monkeypatch):
    """Lookups use lanes unless they exceed one frame. After a leader is paused or killed, lanes are used again."""
    calls, real = [], RowReader.read
    monkeypatch.setattr(RowReader, "read", lambda *given: calls.append(1) or real(*given))
    with Cluster(options=SMALL) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as client:
        model = opened(client)

        def uses_lanes(keys):
            calls.clear()
            assert_rows(model, model.tables.lookup({"ids": keys}), keys)
            return not calls

        cluster.wait_for(lambda: step(model), "rows that arrive with their step")
        cluster.wait_for(lambda: all(uses_lanes(np.arange(size)) for size in (0, 1, 999, 80_000)), "lookups on lanes")
        assert not uses_lanes(np.arange(900_000))  # The keys do not fit into one frame per server.
        for fail, repair in ((cluster.pause, cluster.resume), (cluster.kill, cluster.start_server)):
            step(model, partial(fail, leader := cluster.leader_of(1)))
            cluster.wait_for(lambda: step(model), "lanes to the remaining servers")
            repair(leader)


def test_older_servers_get_ordinary_lookups(tmp_path):
    """A server of release 652e0370 never returns rows with a step. Separate lookups give the correct rows."""
    with tarfile.open(Path(__file__).parents[1] / "compat" / "release-652e0370.tar.xz") as stored:
        stored.extractall(tmp_path, filter="data")
    older = ServerOptions(flags=SMALL.flags, environment={"PYTHONPATH": str(tmp_path), "PYTHONSAFEPATH": "1"})
    with Cluster(1, options=older) as cluster, paramserver.connect(cluster.endpoints, timeout=100) as client:
        model = opened(client)
        assert not any(step(model) for _ in range(10))
