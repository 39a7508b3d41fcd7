"""One rank of a deterministic training with a table: `python -m tests.process.table_training SERVERS RANK SESSION`."""

from __future__ import annotations

import sys

import numpy as np

import paramserver

NAME, STEPS, DIM = "clicks", 24, 64
KEYS = np.arange(-3000, 3000)


def train(client: paramserver.Client, rank: int, steps: int = STEPS) -> None:
    dense = {"w": np.ones(DIM, np.float32)}
    table = paramserver.table(
        DIM, paramserver.adam(0.01), max_rows=len(KEYS), admit_after=2, expire_after_steps=4, buckets=16
    )
    options = {"ranks": 2, "rank": rank, "initial": dense, "block_bytes": 32_768, "max_grad_norm": 1.0}
    with client.model(NAME, dense, optimizer=paramserver.adam(0.01), tables={"ids": table}, **options) as model:
        weights = model.pull()
        for step in model.steps(steps):
            rng = np.random.default_rng((rank, step))
            keys = rng.choice(KEYS, 2000)
            errors = model.tables["ids"].lookup(keys) * weights["w"] - rng.random((len(keys), DIM), np.float32)
            rows = {"ids": (keys, errors * weights["w"])}
            rate = {"learning_rate": 0.01 / (1 + step)}
            weights = model.push_pull({"w": errors[0]}, rows=rows, hyperparameters=rate).result()


if __name__ == "__main__":
    with paramserver.connect(sys.argv[1], timeout=200, session_file=sys.argv[3]) as connected:
        train(connected, int(sys.argv[2]))
