"""One worker or torch server of the benchmark, and the handle through which the benchmark commands it.

The process reads a number of steps per line of its input, and responds with a line of JSON.
"""

from __future__ import annotations

import ctypes
import json
import pkgutil
import subprocess
import sys
import time
from typing import Any

import numpy as np

from benchmarks.common.results import ROOT
from benchmarks.tables import workload
from paramserver.processes.child import tied

SERVER = -1
"""In place of a rank."""


class Process:
    """`system`: a class, as `module:name`. `arguments` are passed to it after the rank."""

    def __init__(self, python: str, system: str, rank: int, *arguments: Any, ids: int = workload.IDS) -> None:
        line = [python, "-W", "ignore", "-m", __name__, json.dumps([system, rank, ids, arguments])]
        self._name = f"{system}, rank {rank}"
        self._process = subprocess.Popen(tied(line), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT)
        self.pid = self._process.pid

    def order(self, word: str, steps: int) -> None:
        """`draw` prepares the ids of that many steps, and `run` takes the steps."""
        assert self._process.stdin is not None
        print(word, steps, file=self._process.stdin, flush=True)

    def response(self) -> Any:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise SystemExit(f"{self._name} exited with {self._process.wait()}")
        return json.loads(line)

    def steps(self, count: int) -> list[float]:
        """Take steps, and return the seconds of each."""
        for word in ("draw", "run"):
            self.order(word, count)
            response = self.response()
        return list(response["seconds"])

    def close(self) -> None:
        self._process.kill()
        self._process.communicate()


def main() -> None:
    system, rank, ids, arguments = json.loads(sys.argv[1])
    # Our servers keep freed memory, so every process of every system does (F3 equal-terms).
    for option, value in (-3, 2**31 - 1), (-1, 2**31 - 1), (-2, 64 << 20):
        ctypes.CDLL(None).mallopt(option, value)
    kind = pkgutil.resolve_name(f"benchmarks.tables.{system}")
    if rank == SERVER:
        kind.serve(*arguments)
        sys.stdin.read()
        return
    worker, gradient, draw = kind(rank, *arguments), workload.gradient(rank), np.random.default_rng(rank)
    batches: list[np.ndarray] = []
    for line in sys.stdin:
        word, count = line.split()
        if word == "draw":
            batches = [workload.batch(draw, ids) for _ in range(int(count))]
            print("{}", flush=True)
            continue
        seconds = []
        for batch in batches:
            began_s = time.perf_counter()
            rows = worker.step(batch, gradient)
            seconds.append(time.perf_counter() - began_s)
        print(json.dumps({"seconds": seconds, "check": float(np.abs(rows[::64]).mean())}), flush=True)


if __name__ == "__main__":
    main()
