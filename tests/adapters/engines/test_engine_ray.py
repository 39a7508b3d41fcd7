"""Workers that are Ray's actors: one is killed, Ray starts it again, and the bits are those of a run without a kill."""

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

from paramserver.lab.cluster import Cluster
from paramserver.processes.child import Child

ROOT = Path(__file__).parents[3]
WORKERS, STEPS = 2, 200
END_S = 240.0
WORD = re.compile(r"\(Worker pid=(\d+)\)\S* rank (\d+) is at step (\d+)")
ALONE = """
import functools, runpy, sys
import ray
ray.init = functools.partial(
    ray.init, address="local", num_cpus=2, include_dashboard=False, object_store_memory=100 << 20,
    _temp_dir=sys.argv.pop(1), _node_ip_address="127.0.0.1",
)
runpy.run_path(sys.argv.pop(1), run_name="__main__")
"""
"""The example as it is, on a cluster of Ray that listens on this machine only."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with Cluster(folder=tmp_path_factory.mktemp("cluster")) as running:
        running.await_leaders(range(4))
        yield running


@pytest.fixture
def sockets() -> Iterator[str]:
    """Names of Ray's sockets lie below, and have to be short."""
    folder = tempfile.mkdtemp(prefix="psray-", dir="/tmp")
    yield folder
    shutil.rmtree(folder, ignore_errors=True)


def start(cluster: Cluster, folder: Path, sockets: str, name: str) -> Child:
    words = [sys.executable, "-c", ALONE, sockets, str(ROOT / "examples" / "ray_train.py")]
    words += ["--servers", cluster.endpoints, "--workers", str(WORKERS), "--steps", str(STEPS), "--name", name]
    quiet = {"RAY_USAGE_STATS_ENABLED": "0", "RAY_DEDUP_LOGS": "0", "PYTHONPATH": os.environ.get("PYTHONPATH", "")}
    child = Child(name, [*words, "--session-dir", str(folder)], folder / f"{name}.log", environment=quiet)
    child.start()
    return child


@pytest.mark.timeout(2 * END_S)
def test_ray_restarts_a_worker_and_nothing_is_lost(cluster: Cluster, tmp_path: Path, sockets: str) -> None:
    def run(name: str, *, kill: bool) -> str:
        child = start(cluster, tmp_path, sockets, name)
        try:
            if kill:
                cluster.wait_for(lambda: bool(WORD.search(child.output())), "the first steps", END_S)
                found = WORD.findall(child.output())[0]
                os.kill(int(found[0]), signal.SIGKILL)
            digest = child.await_line(f"{WORKERS} workers took {STEPS} steps, digest ", END_S)
            if kill:
                assert len({pid for pid, rank, _ in WORD.findall(child.output()) if rank == found[1]}) == 2
        finally:
            child.terminate()
        return digest

    assert run("killed", kill=True) == run("whole", kill=False)
