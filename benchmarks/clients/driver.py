"""A client process, whose clients are threads that each wait for their response.

    python -m benchmarks.clients.driver SYSTEM ADDRESS FIRST STRIDE

The process runs the clients FIRST, FIRST + STRIDE and so on. It responds to each order with the duration of each
operation. Its first response lists the servers that it has started.
"""

from __future__ import annotations

import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np

from benchmarks.clients.openers import OPENERS
from benchmarks.clients.workload import ROWS, SYNCHRONOUS, Operation, Point
from benchmarks.common.drivers import orders, respond

THREADS_MAX = 1024
BATCHES = 256
"""Each client draws this many batches of keys when it opens, and then cycles through them."""


def _repeat(
    point: Point, gradient: np.ndarray, seconds: float, start: threading.Barrier, operation: Operation, keys: np.ndarray
) -> list[float]:
    start.wait()  # Otherwise, the first clients would keep the process from starting the others.
    times = [time.perf_counter()]
    while len(times) == 1 or _continues(point, seconds, times):
        batch = keys[len(times) % len(keys)]
        rows = operation(batch, gradient)
        times.append(time.perf_counter())
        if point.only_reads and (rows[0, 0], rows[-1, -1]) != (batch[0], batch[-1]):
            raise AssertionError(f"the keys {batch} gave the rows {rows}")
    return np.diff(times).tolist()


def _continues(point: Point, seconds: float, times: list[float]) -> bool:
    if point.workload in SYNCHRONOUS:
        return len(times) <= seconds * SYNCHRONOUS[point.workload]
    return times[-1] - times[0] < seconds


def main(system: str, address: str, first: str, stride: str) -> None:
    opener, threads = OPENERS[system](address), ThreadPoolExecutor(THREADS_MAX)
    random, opened = np.random.default_rng(int(first)), None
    respond(opener.server_pids)
    for order in orders():
        if (point := Point(*order["point"])) != opened:
            counted = list(threads.map(opener.prepare(point), range(int(first), point.clients, int(stride))))
            opened, clients = point, counted + opener.uncounted(point, int(first))
            gradient = random.standard_normal(point.gradient_shape, np.float32)
            keys = random.integers(ROWS, size=(len(clients), BATCHES, point.keys))
        repeat = partial(_repeat, point, gradient, order["seconds"], threading.Barrier(len(clients) or 1))
        durations = list(threads.map(repeat, clients, keys))
        respond([one for some in durations[: len(counted)] for one in some])


if __name__ == "__main__":
    main(*sys.argv[1:])
