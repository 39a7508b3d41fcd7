"""A client process of `paramserver bench`, with one thread per client.

The process receives an `Assignment` and then `Order`s. It responds to each with `Report`s, or with an exception. It
never creates a model, so a deleted model stays deleted. It exits as soon as its connection to the command is closed.
"""

from __future__ import annotations

import contextlib
import math
import os
import threading
import time
from collections import deque
from collections.abc import Sequence
from concurrent.futures import FIRST_EXCEPTION, Future, ThreadPoolExecutor, wait
from multiprocessing.connection import Connection
from typing import NamedTuple, NoReturn

import numpy as np

import paramserver
from paramserver.lab.bench import workloads
from paramserver.lab.bench.load import DENSE, LOOKUPS, UPDATES, Load

REPORT_INTERVAL_S = 0.25
BATCHES_MAX, DRAWN_KEYS_MAX = 256, 1 << 20
"""A client draws batches of keys in advance, up to these limits, and cycles through them."""
OPERATIONS = {LOOKUPS: workloads.lookup, UPDATES: workloads.update, DENSE: workloads.dense_step}


class Assignment(NamedTuple):
    """Tells a process to open the clients with these `numbers`. A worker's number is its rank."""

    servers: Sequence[str]
    timeout_s: float
    model: str
    load: Load
    numbers: range


class Order(NamedTuple):
    """Tells each client to repeat its operation until it reaches one of these limits, and at least once."""

    seconds: float = math.inf
    operations: float = math.inf


class Report(NamedTuple):
    """The durations of the operations since the previous report, and how many lookups returned a wrong row."""

    durations_s: list[float]
    wrong: int = 0
    is_last: bool = True


class Completed(NamedTuple):
    """One acknowledged operation."""

    duration_s: float
    is_wrong: bool


class ClientThread:
    """One reader or worker, with its own model handle and keys."""

    def __init__(self, model: paramserver.Model, load: Load, number: int, gradient: np.ndarray) -> None:
        self._operation, self._gradient = OPERATIONS[load.workload](model), gradient
        self._checks_rows = load.workload == LOOKUPS
        batches = min(BATCHES_MAX, DRAWN_KEYS_MAX // max(load.keys, 1))
        self._batches = np.random.default_rng(number).integers(workloads.ROWS, size=(batches, load.keys))

    def run(self, order: Order, start: threading.Barrier, completed: deque[Completed]) -> None:
        """Carry out the order, and append each operation to `completed`."""
        start.wait()  # Otherwise, the first clients would keep the process from starting the others.
        count, until_s = 0, time.perf_counter() + order.seconds
        while True:
            keys = self._batches[count % len(self._batches)]
            began_s = time.perf_counter()
            rows = self._operation(keys, self._gradient)
            ended_s = time.perf_counter()
            is_wrong = self._checks_rows and rows[:, 0].tolist() != keys.tolist()
            completed.append(Completed(ended_s - began_s, is_wrong))
            count += 1
            if count >= order.operations or ended_s >= until_s:
                return


def _open(client: paramserver.Client, assignment: Assignment, threads: ThreadPoolExecutor) -> list[ClientThread]:
    load = assignment.load
    shape = (load.parameters,) if load.workload == DENSE else (load.keys, workloads.DIM)
    gradient = np.random.default_rng(assignment.numbers[0]).standard_normal(shape, np.float32)

    def open_one(number: int) -> ClientThread:
        model = client.model(assignment.model, rank=None if load.workload == LOOKUPS else number)
        return ClientThread(model, load, number, gradient)

    return list(threads.map(open_one, assignment.numbers))


def _report(connection: Connection, running: list[Future[None]], completed: deque[Completed]) -> None:
    """Send reports until all clients have finished. Raises the first error of a client."""
    while running:
        done, pending = wait(running, REPORT_INTERVAL_S, FIRST_EXCEPTION)
        for future in done:
            future.result()
        running = list(pending)
        new = [completed.popleft() for _ in range(len(completed))]
        connection.send(Report([one.duration_s for one in new], sum(one.is_wrong for one in new), not running))


def _serve(connection: Connection) -> None:
    """Open the clients, and carry out orders until None arrives."""
    assignment: Assignment = connection.recv()
    threads = ThreadPoolExecutor(len(assignment.numbers))
    client = paramserver.connect(assignment.servers, timeout=assignment.timeout_s)
    clients = _open(client, assignment, threads)
    connection.send(Report([]))
    for order in iter(connection.recv, None):
        start, completed = threading.Barrier(len(clients)), deque[Completed]()
        _report(connection, [threads.submit(one.run, order, start, completed) for one in clients], completed)
    client.close()


def main(descriptor: int) -> NoReturn:
    """Serve the command at the other end of this file descriptor."""
    connection = Connection(descriptor)
    try:
        _serve(connection)
    except Exception as error:
        with contextlib.suppress(OSError):  # The command may have been killed.
            connection.send(error)
    os._exit(0)  # A normal exit would wait for the clients that are still running.
