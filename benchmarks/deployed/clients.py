"""The client processes of `job.py`. They use only the public API, so they also run with older releases."""

from __future__ import annotations

import itertools
import json
import sys
import time

import numpy as np

import paramserver
from paramserver.lab.usage import cpu_s

DIM, IDS, UNIT = 16, 4_000_000, 512


def train(
    rank: int, servers: list[int], megabytes: float, rows: int, batches: int, pause_s: float, dead: float
) -> None:
    """Train until killed. After each step, print the time, the step's duration and the CPU time of `servers`."""
    random, values = np.random.default_rng(rank), int(megabytes * 2**18)
    initial, gradients = {"w": np.zeros(values, np.float32)}, {"w": random.standard_normal(values, np.float32)}
    tables = {"t": paramserver.table(DIM, paramserver.adagrad(0.01), max_rows=IDS)} if rows else {}
    drawn = [random.zipf(1.05, rows) % IDS for _ in range(batches)]
    row_gradients, adamw = random.standard_normal((rows, DIM), np.float32), paramserver.adamw(1e-3)
    with paramserver.connect(timeout=120) as client:
        model = client.model("m", initial, optimizer=adamw, tables=tables, rank=rank, ranks=2, initial=initial)
        for _, ids in zip(model.steps(10**9), itertools.cycle(drawn)):
            began_s = time.monotonic()
            if rows:
                model.tables["t"].lookup(ids)
            model.push_pull(gradients, rows={"t": (ids, row_gradients)} if rows else None).result()
            print("step", now_s := time.monotonic(), now_s - began_s, cpu_s(servers))
            if dead:
                gradients["w"].reshape(-1, UNIT)[:: round(1 / dead)] = 0
            time.sleep(pause_s)


def churn(pause_s: float) -> None:
    """Connect, create a 1 MB model, train it for one step and delete it, until killed. Every second has a table."""
    weights, adamw = {"w": np.ones(2**18, np.float32)}, paramserver.adamw(1e-3)
    table = paramserver.table(DIM, paramserver.adagrad(0.01), max_rows=1000)
    rows = np.arange(1000), np.ones((1000, DIM), np.float32)
    for number in itertools.count():
        name, tables = f"other-{number}", {"t": table} if number % 2 else {}
        with paramserver.connect(timeout=120) as client:
            with client.model(name, weights, optimizer=adamw, tables=tables, rank=0, ranks=1, initial=weights) as model:
                model.push_pull(weights, rows={"t": rows} if tables else None).result()
            client.delete(name)
        print("deleted", time.monotonic())
        time.sleep(pause_s)


if __name__ == "__main__":
    globals()[sys.argv[1]](**json.loads(sys.argv[2]))
