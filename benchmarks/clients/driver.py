"""A client process, whose clients are threads that each wait for their response.

    python -m benchmarks.clients.driver SYSTEM ADDRESS FIRST STRIDE

The process runs the clients FIRST, FIRST + STRIDE and so on. It reads one order per line of JSON, and prints the
duration of each operation as a line of JSON after an "@". Its first line lists the servers that it has started.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import numpy as np

from benchmarks.clients.openers import OPENERS
from benchmarks.clients.workload import DIM, ROWS, VALUES, Operation, Point

THREADS_MAX = 1024
BATCHES = 64
"""Each client draws this many batches of keys before a burst, and then cycles through them."""


def _repeat(
    point: Point, gradient: np.ndarray, until_s: float, start: threading.Barrier, operation: Operation, keys: np.ndarray
) -> list[float]:
    start.wait()  # Otherwise, the first clients would keep the process from starting the others.
    times = [time.perf_counter()]
    while len(times) == 1 or times[-1] < until_s:
        batch = keys[len(times) % len(keys)]
        rows = operation(batch, gradient)
        times.append(time.perf_counter())
        if point.only_reads and (rows[0, 0], rows[-1, -1]) != (batch[0], batch[-1]):
            raise AssertionError(f"the keys {batch} gave the rows {rows}")
    return np.diff(times).tolist()


def _respond(value: Any) -> None:
    print(f"\n@{json.dumps(value)}", flush=True)


def main(system: str, address: str, first: str, stride: str) -> None:
    opener, threads = OPENERS[system](address), ThreadPoolExecutor(THREADS_MAX)
    random, opened, clients = np.random.default_rng(int(first)), None, list[Operation]()
    _respond(opener.server_pids)
    for order in map(json.loads, sys.stdin):
        if (point := Point(*order["point"])) != opened:
            opened, clients = (
                point,
                list(threads.map(opener.prepare(point), range(int(first), point.clients, int(stride)))),
            )
        gradient = random.standard_normal(VALUES if point.workload == "dense" else (point.keys, DIM), np.float32)
        keys = random.integers(ROWS, size=(len(clients), BATCHES, point.keys))
        start = threading.Barrier(len(clients) or 1)
        repeat = partial(_repeat, point, gradient, time.perf_counter() + order["seconds"], start)
        _respond([one for some in threads.map(repeat, clients, keys) for one in some])


if __name__ == "__main__":
    main(*sys.argv[1:])
