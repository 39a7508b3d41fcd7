"""The servers of a cluster are replaced by newer ones in turn, as the manual says, while workers of both releases train
(fault: rolling upgrade, mixed versions)."""

from __future__ import annotations

import hashlib
import sys
import tarfile
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import pytest

import paramserver
from paramserver.lab.cluster import Cluster, ServerOptions
from paramserver.processes.child import Child
from paramserver.worker import Model
from tests.process.small import SMALL
from tests.process.timeouts import CALM

RELEASE = Path(__file__).resolve().parents[1] / "compat/release-344465b.tar.xz"
STEPS = 28
STAGE = 4
"""Steps between two events."""
ELEMENTS = 1000
RATE, MOMENTUM = 0.25, 0.5
ZEROS = {"w": np.zeros(ELEMENTS, np.float32)}
PUSHED = np.arange(ELEMENTS, dtype=np.float32)
# Runs with both releases. A step that was lost or counted twice leaves other weights.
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
def test_fault_33_servers_are_upgraded_in_turn_while_workers_of_both_releases_train(tmp_path: Path) -> None:
    with tarfile.open(RELEASE) as stored:
        stored.extractall(tmp_path / "release", filter="data")
    older = {"PYTHONPATH": str(tmp_path / "release"), "PYTHONSAFEPATH": "1"}
    options = ServerOptions(flags=(*SMALL.flags, *CALM), environment=older)
    with Cluster(folder=tmp_path / "cluster", options=options) as cluster:
        worker = start_worker(cluster, "upgraded", 2, older)
        with paramserver.connect(cluster.endpoints) as client:
            optimizer = paramserver.momentum(RATE, MOMENTUM)
            model = client.model("upgraded", ZEROS, optimizer=optimizer, ranks=2, rank=1, initial=ZEROS)
            train(model, STAGE)
            for node in cluster.servers:
                healthy = cluster.command("health", "--wait", "60", "--without", str(node))
                assert healthy.returncode == 0, healthy.stdout + healthy.stderr
                replaced = cluster.servers[node]
                assert replaced.terminate(60) == 0
                train(model, STAGE)
                cluster.servers[node] = Child(replaced.name, replaced.command, replaced.log)
                cluster.start_server(node)
                train(model, STAGE)
            assert model.step == STEPS
            assert digest(model.pull()["w"]) == undisturbed()
        assert ended(worker) == undisturbed()
        # A worker that nobody has upgraded yet.
        assert ended(start_worker(cluster, "afterwards", 1, older)) == undisturbed()
        assert {server.code for server in cluster.servers.values()} == {None}


def train(model: Model, steps: int) -> None:
    for _ in range(steps):
        model.push_pull({"w": PUSHED * (model.step + 1)}, timeout=100).result()


def start_worker(cluster: Cluster, model: str, ranks: int, environment: Mapping[str, str]) -> Child:
    command = [sys.executable, "-c", WORKER, cluster.endpoints, model, str(ranks)]
    return cluster.start_child(f"worker of {model}", command, environment)


def ended(worker: Child) -> str:
    """The digest with which the worker, of the older release, has ended."""
    assert worker.wait(60) == 0, worker.last_words()
    release, told = worker.output().splitlines()[-2:]
    assert "/release/paramserver/" in release
    return told.removeprefix("digest ")


def undisturbed() -> str:
    """Of the same steps in plain NumPy. Both ranks push the same, and the mean of it counts."""
    weights, velocity = ZEROS["w"], ZEROS["w"]
    for step in range(STEPS):
        velocity = velocity * np.float32(MOMENTUM) + PUSHED * (step + 1)
        weights = weights - velocity * np.float32(RATE)
    return digest(weights)


def digest(weights: np.ndarray) -> str:
    return hashlib.sha256(weights.tobytes()).hexdigest()
