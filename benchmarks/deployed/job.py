"""Runs three servers and two NumPy workers. `benchmarks.compare` also runs this file with the code of older commits."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

from benchmarks.common import results, secured
from paramserver.lab.cluster import Cluster, ServerOptions, wait_for
from paramserver.processes.child import Child

WARM_UP, STEPS = 10, 20


class Case(NamedTuple):
    """Each worker pushes `megabytes` of dense gradients and `rows` rows per step. The defaults are the Helm chart's."""

    megabytes: float
    rows: int
    groups: int = 12
    tls: bool = True


class Job:
    def __init__(self, cluster: Cluster, environment: dict[str, str]) -> None:
        self.cluster, self._environment = cluster, environment
        self.pids = [server.pid for server in cluster.servers.values()]

    def start(self, name: str, function: str, **arguments: Any) -> Child:
        """Run a function of `clients.py` in a new process."""
        command = [sys.executable, str(Path(__file__).with_name("clients.py")), function, json.dumps(arguments)]
        return self.cluster.start_child(name, command, self._environment)

    def check(self) -> None:
        for child in (*self.cluster.servers.values(), *self.cluster.children):
            if not child.running:
                raise SystemExit(f"{child.name} exited with {child.code}:\n{child.last_words()}")

    def steps(self, least: int = 0) -> list[list[float]]:
        """Wait until rank 0 has taken `least` steps, and return the figures that it printed for each step."""

        def taken() -> list[list[float]] | None:
            self.check()
            found = printed(self.cluster.children[0], "step")
            return found if len(found) >= least else None

        return wait_for(taken, f"{least} steps", 600, poll_s=0.1)


def printed(child: Child, word: str) -> list[list[float]]:
    lines = (line.split() for line in child.output().split("\n")[:-1])
    return [list(map(float, words[1:])) for words in lines if words[:1] == [word]]


@contextlib.contextmanager
def started(case: Case, batches: int, tree: Path = results.ROOT, pause_s: float = 0, dead: float = 0) -> Iterator[Job]:
    """Start a job with the paramserver in `tree`.

    The workers repeat their ids after `batches` steps. The share `dead` of the dense units has a gradient only once.
    """
    with tempfile.TemporaryDirectory() as directory:
        common = {"PYTHONPATH": str(tree), "PYTHONSAFEPATH": "1", "PYTHONDONTWRITEBYTECODE": "", "OMP_NUM_THREADS": "1"}
        server, client = (
            common | (secured.environment(Path(directory), name) if case.tls else {})
            for name in (secured.HOST, secured.CLIENT)
        )
        if case.tls:
            secured.create(Path(directory))
        os.sync()  # The previous job's files must not keep the disk busy.
        with Cluster(options=ServerOptions(flags=("--groups", str(case.groups)), environment=server)) as cluster:
            job = Job(cluster, client | {"PARAMSERVER_SERVERS": cluster.endpoints})
            work = {"megabytes": case.megabytes, "rows": case.rows, "batches": batches, "dead": dead}
            for rank in range(2):
                job.start(f"worker {rank}", "train", rank=rank, servers=job.pids, pause_s=pause_s, **work)
            yield job


def figures(steps: list[list[float]]) -> dict[str, float]:
    """Summarize consecutive steps. The first one only marks the start."""
    seconds = [duration for _, duration, _ in steps[1:]]
    return {
        "step_ms": round(1e3 * median(seconds), 1),
        "step_ms_worst": round(1e3 * max(seconds), 1),
        "cpu_ms": round(1e3 * (steps[-1][2] - steps[0][2]) / len(seconds), 1),
    }


def measure(case: Case, tree: Path = results.ROOT, warm_up: int = WARM_UP, steps: int = STEPS) -> dict[str, float]:
    with started(case, warm_up + steps, tree) as job:
        return figures(job.steps(warm_up + steps)[warm_up - 1 : warm_up + steps])
