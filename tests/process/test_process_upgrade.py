"""The documented rolling upgrade from the previous release, while old and new workers train."""

from __future__ import annotations

import hashlib
import re
import sys
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver import Model
from paramserver.admin.status import reached
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from tests.compat.archives import UNPACKED, environment_of, previous_release
from tests.process import counting_worker
from tests.process.small import SMALL
from tests.process.timeouts import CALM
from tests.process.upgrades import start_upgraded, stop

STEPS = 28
STAGE = 4
"""The number of steps between a server's stop and start, and between its start and the next stop."""
ELEMENTS = 1000
RATE, MOMENTUM = 0.25, 0.5
ZEROS = {"w": np.zeros(ELEMENTS, np.float32)}
PUSHED = np.arange(ELEMENTS, dtype=np.float32)
# This script runs on both releases. A lost or duplicated step would change the final weights.
WORKER = f"""
import hashlib, sys
import numpy as np
import paramserver

servers, name, ranks = sys.argv[1], sys.argv[2], int(sys.argv[3])
print("release of", paramserver.__file__)
with paramserver.connect(servers) as client:
    weights = {{"w": np.zeros({ELEMENTS}, np.float32)}}
    optimizer = paramserver.momentum({RATE}, {MOMENTUM})
    model = client.model(name, weights, optimizer=optimizer, ranks=ranks, rank=0, initial=weights)
    while model.step < {STEPS}:
        gradient = np.arange({ELEMENTS}, dtype=np.float32) * (model.step + 1)
        weights = model.push_pull({{"w": gradient}}, timeout=100).result()
    print("digest", hashlib.sha256(weights["w"].tobytes()).hexdigest())
"""


@pytest.mark.timeout(300)
def test_fault_33_rolling_upgrade_with_old_and_new_workers(tmp_path: Path) -> None:
    """The servers are upgraded in turn while one old and one new worker train. Both match the NumPy reference."""
    older = environment_of(previous_release())
    options = ServerOptions(flags=(*SMALL.flags, *CALM), environment=older)
    with Cluster(folder=tmp_path / "cluster", options=options) as cluster:
        worker = start_worker(cluster, "upgraded", 2, older)
        with paramserver.connect(cluster.endpoints) as client:
            optimizer = paramserver.momentum(RATE, MOMENTUM)
            model = client.model("upgraded", ZEROS, optimizer=optimizer, ranks=2, rank=1, initial=ZEROS)
            train(model, STAGE)
            for node in cluster.servers:
                stop(cluster, node)
                train(model, STAGE)
                start_upgraded(cluster, node)
                train(model, STAGE)
            assert model.step == STEPS
            assert digest(model.pull()["w"]) == reference_digest()
        assert final_digest(worker) == reference_digest()
        # An old worker can also train a new model on the upgraded cluster.
        assert final_digest(start_worker(cluster, "afterwards", 1, older)) == reference_digest()
        assert {server.code for server in cluster.servers.values()} == {None}
        assert "healing:" not in logs_of(cluster)


@pytest.mark.timeout(400)
def test_tables_count_every_event_once_while_old_and_new_workers_push_through_an_upgrade(tmp_path: Path) -> None:
    """Rank 0 runs the previous release. All ranks push to a synchronous and an asynchronous model without a pause."""
    older, ending = environment_of(previous_release()), threading.Event()
    options = ServerOptions(flags=(*SMALL.flags, *CALM), environment=older)
    with (
        ThreadPoolExecutor(counting_worker.RANKS) as threads,
        Cluster(folder=tmp_path / "cluster", options=options) as cluster,
        paramserver.connect(cluster.endpoints, timeout=200) as client,
    ):
        steps = [0] * counting_worker.RANKS

        def work(rank: int) -> None:
            for step in counting_worker.count(client, rank, ending.is_set):
                steps[rank] = step

        def await_steps() -> None:
            goal = max(steps) + STAGE
            cluster.wait_for(lambda: max(steps) >= goal or any(one.done() for one in workers), "steps", 200)
            assert [one.result() for one in workers if one.done()] == []

        command = [sys.executable, counting_worker.__file__, cluster.endpoints, str(UNPACKED)]
        old_worker = cluster.start_child("old worker", command, older)
        workers = [threads.submit(work, rank) for rank in range(1, counting_worker.RANKS)]
        for node in cluster.servers:
            await_steps()
            stop(cluster, node)
            await_steps()
            start_upgraded(cluster, node)
        assert cluster.command("health", "--strict", "--wait", "100", timeout_s=200).returncode == 0
        await_steps()
        ending.set()
        for worker in workers:
            worker.result()
        assert old_worker.wait(200) == 0, old_worker.last_words()
        expected = [counting_worker.position_after(max(steps))] * counting_worker.RANKS
        for name in counting_worker.MODES:
            assert (counting_worker.counts(client.model(name)) == expected).all()
            assert [client.model(name, rank=rank).position for rank in range(counting_worker.RANKS)] == expected


@pytest.mark.long
@pytest.mark.timeout(600)
def test_a_rolling_upgrade_moves_nothing_in_a_well_placed_cluster(tmp_path: Path) -> None:
    """Six servers in three zones leave room for moves. A server that then dies shows that healing was active."""
    older = environment_of(previous_release())
    flags = (*SMALL.flags, *CALM, "--groups", "6", "--heal-after", "20")
    options = ServerOptions(flags=flags, environment=older, zones=dict(enumerate("abcabc", start=1)))
    with (
        Cluster(6, folder=tmp_path / "cluster", options=options) as cluster,
        paramserver.connect(cluster.endpoints) as client,
    ):
        optimizer = paramserver.momentum(RATE, MOMENTUM)
        model = client.model("upgraded", ZEROS, optimizer=optimizer, ranks=1, rank=0, initial=ZEROS)
        before = replicas_of(cluster)
        for node in cluster.servers:
            stop(cluster, node)
            start_upgraded(cluster, node)
            train(model, STAGE)
        train(model, STEPS - model.step)
        assert digest(model.pull()["w"]) == reference_digest()
        assert cluster.command("health", "--strict", "--wait", "60").returncode == 0
        assert replicas_of(cluster) == before
        assert "healing:" not in logs_of(cluster)

        cluster.kill(6)
        cluster.wait_for(lambda: "moving the replicas of node 6" in logs_of(cluster), "the repair", 120)
        assert set(re.findall(r"healing: (moving .* node \d)", logs_of(cluster))) == {"moving the replicas of node 6"}


def replicas_of(cluster: Cluster) -> dict[int, set[int]]:
    return {node.node: {one.group for one in node.groups} for node in reached(cluster.statuses())}


def logs_of(cluster: Cluster) -> str:
    return "".join(server.output() for server in cluster.servers.values())


def train(model: Model, steps: int) -> None:
    for _ in range(steps):
        model.push_pull({"w": PUSHED * (model.step + 1)}, timeout=100).result()


def start_worker(cluster: Cluster, model: str, ranks: int, environment: Mapping[str, str]) -> Child:
    command = [sys.executable, "-c", WORKER, cluster.endpoints, model, str(ranks)]
    return cluster.start_child(f"worker of {model}", command, environment)


def final_digest(worker: Child) -> str:
    """Wait for a worker, check that it ran the old release, and return its final digest."""
    assert worker.wait(60) == 0, worker.last_words()
    release, last_line = worker.output().splitlines()[-2:]
    assert release.startswith(f"release of {UNPACKED}/")
    return last_line.removeprefix("digest ")


def reference_digest() -> str:
    """Return the digest of the same training in NumPy. Both ranks push the same gradient, so it is also the mean."""
    weights, velocity = ZEROS["w"], ZEROS["w"]
    for step in range(STEPS):
        velocity = velocity * np.float32(MOMENTUM) + PUSHED * (step + 1)
        weights = weights - velocity * np.float32(RATE)
    return digest(weights)


def digest(weights: np.ndarray) -> str:
    return hashlib.sha256(weights.tobytes()).hexdigest()
