"""Runs many asynchronous workers on one table, as threads, and checks the counts in every lookup.

Each rank owns two columns of every row. Its push of step s adds 1 to the first, and s % PERIOD + 1 to the second, so a
lost push and a duplicated one do not cancel out. The record has a step once every worker has completed it.

At CHANGE_SIGNAL, the workers finish their steps, change the model, and continue.
"""

from __future__ import annotations

import argparse
import signal
import threading
import time
from concurrent.futures import FIRST_EXCEPTION, ThreadPoolExecutor, wait
from pathlib import Path

import numpy as np

import paramserver
from paramserver.lab.chaos.counting import Array
from paramserver.lab.chaos.lines import Lines
from paramserver.lab.chaos.observed import CHANGE_SIGNAL

TABLE = "counts"
KEYS = np.arange(24)
PERIOD = 61
"""Float32 holds the sums exactly for 500,000 steps."""


def gradient(ranks: int, rank: int, step: int) -> Array:
    rows = np.zeros((len(KEYS), ranks, 2), np.float32)
    rows[:, rank] = -1, -(step % PERIOD + 1)
    return rows.reshape(len(KEYS), -1)


def problem(rows: Array, rank: int, pushes: int) -> str:
    """Describe what is wrong with rows that must contain exactly this many pushes of `rank`, or return ""."""
    counts, sums = rows[:, 0::2].astype(np.float64), rows[:, 1::2]
    periods, rest = np.divmod(counts, PERIOD)
    if (counts[:, rank] != pushes).any():
        return f"rank {rank} has made {pushes} pushes, but the rows count {np.unique(counts[:, rank]).tolist()}"
    wrong = np.flatnonzero((2 * sums != periods * PERIOD * (PERIOD + 1) + rest * (rest + 1)).any(axis=0))
    return f"a push of rank {wrong[0]} is missing or counts twice" if len(wrong) else ""


def open_model(
    client: paramserver.Client, name: str, ranks: int, rank: int | None, change: paramserver.Change | None = None
) -> paramserver.Model:
    table = paramserver.table(2 * ranks, paramserver.sgd(1.0), max_rows=1000, init_scale=0.0)
    return client.model(name, tables={TABLE: table}, mode=paramserver.asp(), ranks=ranks, rank=rank, change=change)


def step_of(model: paramserver.Model, rank: int) -> str:
    """Push once, look the rows up, and return `problem`. Every second lookup shares the round trip of its push."""
    step = model.step
    pushed = model.push(rows={TABLE: (KEYS, gradient(model.spec.ranks, rank, step))})
    if step % 2:
        pushed.result()
    rows = model.tables[TABLE].lookup(KEYS)
    pushed.result()
    return problem(rows, rank, step + 1)


def train(client: paramserver.Client, name: str, ranks: int, lines: Lines) -> None:
    """Train until a worker raises an exception."""
    stopped, change = threading.Event(), None
    signal.signal(CHANGE_SIGNAL, lambda *_: stopped.set())
    while True:
        # A client claims one rank at a time, and threads that are already training would slow that down.
        models = [open_model(client, name, ranks, rank, change) for rank in range(ranks)]
        stopped.clear()
        if change is not None:
            lines.write("changed")
        _train_until(stopped, models, lines)
        for model in models:
            model.close()
        change = paramserver.Change(name=f"change {time.monotonic_ns()}")


def _train_until(stopped: threading.Event, models: list[paramserver.Model], lines: Lines) -> None:
    """Return once the event is set and all workers have finished their steps, or raise a worker's exception."""
    name, ranks = models[0].name, len(models)
    steps, lock = [0] * ranks, threading.Lock()

    def work(rank: int) -> None:
        model = models[rank]
        while not stopped.is_set():
            if found := step_of(model, rank):
                lines.write("differs", what=f"in the {name} model, {found}")
            with lock:
                before, steps[rank] = min(steps), model.step
                if min(steps) > before:
                    lines.write("step", step=min(steps) - 1)

    with ThreadPoolExecutor(ranks) as threads:
        done, _ = wait([threads.submit(work, rank) for rank in range(ranks)], return_when=FIRST_EXCEPTION)
        stopped.set()
    for worker in done:
        worker.result()


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for argument, kind in {"servers": str, "name": str, "record": Path, "ranks": int}.items():
        parser.add_argument(argument, type=kind)
    options = parser.parse_args()
    with paramserver.connect(options.servers, session_file=options.record.with_suffix(".session")) as connected:
        train(connected, options.name, options.ranks, Lines(options.record))
