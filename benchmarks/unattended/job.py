"""Runs the workers of the job, and reads its progress and its final state."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import paramserver
from benchmarks.common.results import ROOT
from benchmarks.unattended import worker
from paramserver.common.atomic_files import write_atomically
from paramserver.common.checksum import digest
from paramserver.lab.cluster import wait_for
from paramserver.processes.child import Child
from paramserver.processes.errors import ProcessError
from paramserver.worker.checkpoint import files

POLL_S = 0.05


class Job:
    """One worker per item of `flags`. `wrap` turns a command into one that runs in the right namespaces."""

    def __init__(
        self,
        directory: Path,
        flags: Sequence[Sequence[str]],
        timeout_s: float,
        wrap: Callable[[list[str]], list[str]] = list,
    ) -> None:
        self._limit_file, self._timeout_s = directory / "steps", timeout_s
        command = [sys.executable, "-m", worker.__name__, f"--limit-file={self._limit_file}"]
        self._workers = [
            Child(
                f"worker {rank}",
                wrap([*command, f"--rank={rank}", *own]),
                directory / f"worker-{rank}.log",
                environment={"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1"},
            )
            for rank, own in enumerate(flags)
        ]

    def start(self) -> None:
        for one in self._workers:
            one.start()

    def restart(self, rank: int) -> None:
        """Kill a worker, and start it again with the same command line."""
        self._workers[rank].kill()
        self._workers[rank].start()

    def completions(self) -> list[float]:
        """Return the time at which each step was first complete on a worker."""
        found: dict[int, float] = {}
        for one in self._workers:
            for count, at_s in re.findall(r"^step (\d+) (\S+)\n", one.log.read_text(), re.MULTILINE):
                found[int(count)] = min(float(at_s), found.get(int(count), float("inf")))
        return [at_s for _, at_s in sorted(found.items())]

    def check_running(self) -> None:
        for one in self._workers:
            if one.code:
                raise ProcessError(f"{one.name} exited with {one.code}", one.last_words())

    def await_step(self, wanted: int) -> None:
        def is_reached() -> bool:
            self.check_running()
            return len(self.completions()) >= wanted

        wait_for(is_reached, f"step {wanted}", self._timeout_s, POLL_S)

    def await_restarts(self) -> None:
        """Wait until each worker has completed a step since its latest start."""
        for one in self._workers:
            one.await_line("step ", self._timeout_s)

    def limit(self, steps: int) -> None:
        write_atomically(self._limit_file, str(steps).encode())

    def finish(self) -> int:
        """End the job after the step that the workers may have begun, and return the number of steps."""
        for one in self._workers:
            one.pause()
        steps = len(self.completions()) + 1
        self.limit(steps)
        for one in self._workers:
            one.resume()
        self.await_end()
        return steps

    def await_end(self) -> None:
        def has_ended() -> bool:
            are_running = any(one.running for one in self._workers)
            self.check_running()
            return not are_running

        wait_for(has_ended, "the end of the job", self._timeout_s, POLL_S)

    def close(self) -> None:
        for one in self._workers:
            one.kill()


def state_of(servers: str, scratch: Path) -> dict[str, Any]:
    """Return the step of the job's model, and digests of its weights, optimizer state and table."""
    with paramserver.connect(servers) as client:
        client.save(worker.MODEL, path := scratch / "state.npz")
    saved = files.read(path)
    state = {
        "step": saved.step,
        "weights": digest([saved.weights.tobytes()]).hex(),
        "optimizer": digest(array.tobytes() for array in (*saved.slots, saved.scalars)).hex(),
        "table": dict(saved.tables[0].digests),
    }
    path.unlink()
    return state
