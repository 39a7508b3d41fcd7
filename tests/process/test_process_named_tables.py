"""Named tables next to servers of 09949b0c, and the formats that they introduce."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.errors import FailedPrecondition
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.numerics.tables.spec import Member
from paramserver.processes.child import Child
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.worker.checkpoint import files
from paramserver.worker.tables.names import shared_name
from tests.compat.archives import environment_of

COMPAT = Path(__file__).resolve().parents[1] / "compat"
TABLE = paramserver.table(2, paramserver.sgd(1.0), max_rows=20, init_scale=0.0)
STORED = shared_name(2, "ab")
SHARED = {STORED: replace(TABLE, members=(Member("a", 10, 0.0, 1), Member("b", 10, 0.0, 2)))}


@pytest.mark.rotating(2, among="earlier releases")
@pytest.mark.timeout(400)
def test_edits_and_changes_wait_for_the_last_server_of_09949b0c(tmp_path):
    options = ServerOptions(environment=environment_of("09949b0c"))
    with (
        Cluster(folder=tmp_path / "cluster", options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=200) as client,
    ):

        def change():
            return client.model("old", tables={**SHARED, "c": TABLE}, change=paramserver.Change())

        with client.model("old", tables=SHARED, rank=0) as model:
            model.push(rows={STORED: ([2**32 + 5], np.ones((1, 2)))}).result()
        for node, replaced in list(cluster.servers.items()):
            for call in (change, lambda: client.model("old").tables[STORED].delete([2**32 + 5])):
                with pytest.raises(FailedPrecondition, match=r"named tables.*older version"):
                    call()
            assert cluster.command("health", "--wait", "100", "--without", str(node), timeout_s=200).returncode == 0
            assert replaced.terminate(60) == 0
            cluster.servers[node] = Child(replaced.name, replaced.command, replaced.log)
            cluster.start_server(node)
        assert cluster.command("health", "--wait", "100", timeout_s=200).returncode == 0
        assert change().tables["b"].lookup([5]).tolist() == [[-1, -1]]


def test_a_checkpoint_of_version_7_has_the_users_keys():
    (table,) = files.read(COMPAT / "checkpoint-7.npz").tables
    assert {one.spec.name: one.columns["keys"].read(0, 9).tolist() for one in table.members} == {"a": [], "b": [5]}


def test_a_snapshot_of_format_9_remembers_its_edits():
    (machine := ShardMachine(1)).restore(iter([memoryview((COMPAT / "shard-9.snapshot").read_bytes())]))
    (shard,) = machine.shards.values()
    assert (shard.edits.count, shard.edits.recent, shard.stores[0].counters.evicted) == (1, (b"first",), 1)
