"""A name gets a new model while the data groups are slow to drop the old one (M4 one-model-per-name)."""

import asyncio

import numpy as np
import pytest

import paramserver
from paramserver.errors import FailedPrecondition, NotFound
from paramserver.lab.simulation.unattended.programs import sleep
from paramserver.server.catalogue.reconciler import ShardReconciler
from paramserver.server.config import NodeConfig
from paramserver.server.shard.machine.commands import DeleteShard

KEYS = np.arange(8)
DELAY_S = NodeConfig().lease_ms / 1000
"""A loader tries to renew its lease within this time, and so learns that the name has moved."""


@pytest.fixture(autouse=True)
def deleting_late(monkeypatch):
    run = ShardReconciler._run

    async def delayed(reconciler, group, command):
        await asyncio.sleep(DELAY_S if isinstance(command, DeleteShard) else 0)
        return await run(reconciler, group, command)

    monkeypatch.setattr(ShardReconciler, "_run", delayed)


def trained(client, name="m"):
    tables = {"t": paramserver.table(1, paramserver.sgd(1.0), max_rows=100, init_scale=0)}
    push(worker := client.model(name, tables=tables, mode=paramserver.asp(), rank=0, ranks=1))
    return worker


def push(worker):
    worker.push(rows={"t": (KEYS, np.ones((len(KEYS), 1), np.float32))}).result()


def look_up(handle):
    return handle.tables["t"].lookup(KEYS, consistency=paramserver.LINEARIZABLE)


def begin_deletion(cluster):
    deleting = cluster.start_thread(lambda: cluster.connect().delete("m", force=True))
    sleep(0.1)
    return deleting


def test_no_lookup_reads_the_old_model_after_a_load_has_returned(cluster, client, tmp_path):
    trained(client).close()
    reader = cluster.connect().model("m")
    client.save("m", path := tmp_path / "m.npz")
    client.load(path, replace=True)
    with pytest.raises(FailedPrecondition, match="generation 2"):
        look_up(reader)


def test_old_handles_fail_once_a_new_model_of_their_name_has_acknowledged_a_push(cluster, client):
    worker, reader = trained(cluster.connect()), cluster.connect().model("m")
    begin_deletion(cluster)
    trained(client)
    with pytest.raises(NotFound, match="was deleted"):
        look_up(reader)
    with pytest.raises(NotFound, match="was deleted"):
        push(worker)


def test_a_model_of_another_name_does_not_wait_for_a_deletion(cluster, client):
    trained(client).close()
    deleting = begin_deletion(cluster)
    trained(client, "other")
    assert not deleting.done()
