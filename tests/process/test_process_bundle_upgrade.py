"""A rolling upgrade from 0.11.0 while old and new workers count a stream with positions (Y7 one-entry-per-push)."""

from __future__ import annotations

import runpy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import paramserver
from paramserver.admin.status import reached
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from tests.compat.archives import environment_of
from tests.process.locks_helpers import await_output
from tests.process.small import SMALL
from tests.process.timeouts import CALM

RANKS = 4
WORKER = f"""
import os, sys
import numpy as np
import paramserver

KEYS = np.arange(24)

def opened(client, rank):
    # With 16 ranks, 0.11.0 also stores the model in one group.
    tables = {{name: paramserver.table({RANKS}, paramserver.sgd(1.0), max_rows=1000, init_scale=0) for name in "ab"}}
    dense = {{"optimizer": paramserver.sgd(1.0), "initial": {{"w": np.zeros({RANKS}, np.float32)}}}}
    return client.model("upgraded", tables=tables, mode=paramserver.asp(), ranks=16, rank=rank, **dense)

def count_a_batch(model):
    start = model.position or 0
    end = model.pending_position or start + 1 + model.step % 3
    gradient = (start - end) * np.eye({RANKS}, dtype=np.float32)[model.rank]
    rows = dict.fromkeys("ab", (KEYS, np.tile(gradient, (len(KEYS), 1))))
    assert model.push_pull({{"w": gradient}}, rows=rows, position=end).result()["w"][model.rank] == end
    assert all((one[:, model.rank] == end).all() for one in model.tables.lookup(dict.fromkeys("ab", KEYS)).values())

if __name__ == "__main__":
    with paramserver.connect(sys.argv[1], timeout=200) as client:
        model = opened(client, 0)
        while not os.path.exists(sys.argv[2]):
            count_a_batch(model)
        count_a_batch(model)
"""


@pytest.mark.timeout(400)
def test_every_event_counts_once_and_bundles_begin_after_the_last_upgrade(tmp_path):
    """Afterwards, the cluster rejects a downgraded server, which could not apply the bundles."""
    older, script, stopped = environment_of("2e2517bc"), tmp_path / "counting_worker.py", threading.Event()
    script.write_text(WORKER)
    worker = runpy.run_path(str(script))
    options = ServerOptions(flags=(*SMALL.flags, *CALM), environment=older)
    with (
        Cluster(folder=tmp_path / "cluster", options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=200) as client,
        ThreadPoolExecutor(RANKS) as threads,
    ):

        def work(model):
            while not stopped.wait(0.01):
                worker["count_a_batch"](model)

        def train():
            goal = max(model.step for model in models) + 3
            cluster.wait_for(
                lambda: all(model.step >= goal for model in models) or any(one.done() for one in workers), "steps", 200
            )

        def bundles():
            return sum(node.counters.get("push_bundles", 0) for node in reached(cluster.statuses(timeout_s=60)))

        models = [worker["opened"](client, rank) for rank in range(1, RANKS)]
        command = [sys.executable, str(script), cluster.endpoints, str(tmp_path / "stop")]
        old_worker = cluster.start_child("old worker", command, older)
        workers = [threads.submit(work, model) for model in models]
        try:
            cluster.wait_for(lambda: client.model("upgraded").pull()["w"][0], "a push of the old worker", 200)
            for node, replaced in list(cluster.servers.items()):
                train()
                assert cluster.command("health", "--wait", "200", "--without", str(node), timeout_s=300).returncode == 0
                assert bundles() == 0
                assert replaced.terminate(60) == 0
                cluster.servers[node] = Child(replaced.name, replaced.command, replaced.log)
                cluster.start_server(node)
            cluster.wait_for(lambda: bundles() > 0 or any(one.done() for one in workers), "a bundle", 200)
            train()
        finally:
            stopped.set()
            (tmp_path / "stop").touch()
        assert [one.result() for one in workers] == [None] * (RANKS - 1)
        assert old_worker.wait(200) == 0, old_worker.last_words()
        for model in models:
            model.close()
        models = [worker["opened"](client, rank) for rank in range(RANKS)]
        rows = models[0].tables.lookup(dict.fromkeys("ab", worker["KEYS"]), consistency=paramserver.LINEARIZABLE)
        counts = np.vstack([models[0].pull(consistency=paramserver.LINEARIZABLE)["w"], *rows.values()])
        assert (counts == [model.position for model in models]).all()

        assert cluster.servers[3].terminate(60) == 0
        await_output(cluster, cluster.start_child("downgraded", replaced.command, older), "bundled pushes")
