"""Tests that training with Ray actors survives a killed worker."""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from benchmarks.peers import isolation
from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child

ROOT = Path(__file__).parents[3]
WORKERS, STEPS = 2, 200
TIMEOUT_S = 240.0
PROGRESS_LINE = re.compile(r"\(Worker pid=(\d+)\)\S* rank (\d+) is at step (\d+)")
LOCAL_RAY_SCRIPT = """
import functools, runpy, sys
import ray
ray.init = functools.partial(
    ray.init, address="local", num_cpus=2, include_dashboard=False, object_store_memory=100 << 20,
    _temp_dir=sys.argv.pop(1), _node_ip_address="127.0.0.1",
)
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
"""Runs the unchanged example on a Ray cluster that listens only on loopback."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(folder=tmp_path_factory.mktemp("cluster")) as running:
        running.await_leaders(range(4))
        yield running


@pytest.fixture
def sockets() -> Iterator[str]:
    """A directory for Ray's Unix sockets, whose paths must be short."""
    folder = tempfile.mkdtemp(prefix="psray-", dir="/tmp")
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


def start(cluster: Cluster, folder: Path, sockets: str, name: str) -> Child:
    isolation.require("Ray")  # `make test-engines` runs pytest, and thus the servers, in a network namespace.
    words = [sys.executable, "-c", LOCAL_RAY_SCRIPT, sockets, str(ROOT / "examples/custom_loops/ray_train.py")]
    words += ["--servers", cluster.endpoints, "--workers", str(WORKERS), "--steps", str(STEPS), "--name", name]
    quiet = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_DEDUP_LOGS": "0", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    child = Child(name, [*words, "--session-dir", str(folder)], folder / f"{name}.log", environment=quiet)
    child.start()
    return child


@pytest.mark.timeout(2 * TIMEOUT_S)
def test_ray_restarts_a_worker_and_nothing_is_lost(cluster: Cluster, tmp_path: Path, sockets: str) -> None:
    """One of two actors is killed, and Ray restarts it. The final weights are bit-identical to a fault-free run."""

    def run(name: str, *, kill: bool) -> str:
        child = start(cluster, tmp_path, sockets, name)
        try:
            if kill:
                cluster.wait_for(lambda: bool(PROGRESS_LINE.search(child.output())), "the first steps", TIMEOUT_S)
                first_progress = PROGRESS_LINE.findall(child.output())[0]
                os.kill(int(first_progress[0]), signal.SIGKILL)
            digest = child.await_line(f"{WORKERS} workers took {STEPS} steps, digest ", TIMEOUT_S)
            if kill:
                assert (
                    len({pid for pid, rank, _ in PROGRESS_LINE.findall(child.output()) if rank == first_progress[1]})
                    == 2
                )
        finally:
            child.terminate()
        return digest

    assert run("killed", kill=True) == run("whole", kill=False)
