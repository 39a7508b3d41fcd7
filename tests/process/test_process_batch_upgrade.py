"""A rolling upgrade from 0.10.0 while old and new asynchronous workers train one table."""

from __future__ import annotations

import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import paramserver
from paramserver.admin.status import reached
from paramserver.lab.chaos import asynchronous
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from tests.compat.archives import environment_of
from tests.process.locks_helpers import await_output
from tests.process.small import SMALL
from tests.process.timeouts import CALM

NAME, RANKS = "upgraded", 8
OLD_WORKER = f"""
import os, runpy, sys
import paramserver

servers, workload, stop = sys.argv[1:]
workload = runpy.run_path(workload)
with paramserver.connect(servers, timeout=200) as client:
    model = workload["open_model"](client, "{NAME}", {RANKS}, 0)
    while not os.path.exists(stop):
        assert not workload["step_of"](model, 0)
    print("pushes", model.step)
"""


@pytest.mark.rotating(2, among="earlier releases")
@pytest.mark.timeout(400)
def test_every_push_counts_once_and_batches_begin_after_the_last_upgrade(tmp_path):
    """Afterwards, the cluster rejects a downgraded server, which could not apply the batches."""
    older = environment_of("72ae5b25")
    options = ServerOptions(flags=(*SMALL.flags, *CALM), environment=older)
    # Release 0.10.0 can miss a push that its event loop has not begun, so its worker always waits before a lookup.
    workload = Path(asynchronous.__file__).read_text().replace("if step % 2:", "if True:")
    (tmp_path / "workload.py").write_text(workload.replace("from paramserver.lab", "# "))
    stopped, steps = threading.Event(), [0] * RANKS
    with (
        Cluster(folder=tmp_path / "cluster", options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=200) as client,
        ThreadPoolExecutor(RANKS) as threads,
    ):

        def work(rank):
            model = asynchronous.open_model(client, NAME, RANKS, rank)
            while not stopped.is_set():
                assert not asynchronous.step_of(model, rank)
                steps[rank] = model.step

        def train():
            goal = min(steps[1:]) + 3
            cluster.wait_for(lambda: min(steps[1:]) >= goal or any(one.done() for one in workers), "steps", 200)

        def batches():
            return sum(node.counters.get("push_batches", 0) for node in reached(cluster.statuses(timeout_s=60)))

        arguments = (cluster.endpoints, str(tmp_path / "workload.py"), str(tmp_path / "stop"))
        old_worker = cluster.start_child("old worker", [sys.executable, "-c", OLD_WORKER, *arguments], older)
        workers = [threads.submit(work, rank) for rank in range(1, RANKS)]
        try:
            for node, replaced in list(cluster.servers.items()):
                train()
                assert cluster.command("health", "--wait", "200", "--without", str(node), timeout_s=300).returncode == 0
                assert batches() == 0
                assert replaced.terminate(60) == 0
                cluster.servers[node] = Child(replaced.name, replaced.command, replaced.log)
                cluster.start_server(node)
            cluster.wait_for(lambda: batches() > 0, "a batch", 200)
            train()
        finally:
            stopped.set()
            (tmp_path / "stop").touch()
        assert [one.result() for one in workers] == [None] * (RANKS - 1)
        assert old_worker.wait(200) == 0, old_worker.last_words()
        steps[0] = int(old_worker.last_words().split()[-1])
        rows = client.model(NAME).tables[asynchronous.TABLE].lookup(asynchronous.KEYS)
        assert [asynchronous.problem(rows, rank, steps[rank]) for rank in range(RANKS)] == [""] * RANKS

        assert cluster.servers[3].terminate(60) == 0
        await_output(cluster, cluster.start_child("downgraded", replaced.command, older), "not support batched pushes")
