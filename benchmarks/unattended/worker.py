"""One worker of the job. Its gradients depend on the weights and the rows, so any wrong value changes the final state.

It prints `step COUNT TIME` after each step, with the time of `time.monotonic()`.
"""

from __future__ import annotations

import argparse
import time
from pathlib import Path

import numpy as np

import paramserver

MODEL = "m"
RANKS = 2
KEYS, ROWS_PER_STEP, DIM = 100_000, 1000, 16


def train(client: paramserver.Client, options: argparse.Namespace) -> None:
    target = np.random.default_rng(options.seed).standard_normal(round(options.mb * 1e6 / 4), np.float32)
    initial = {"w": np.zeros_like(target)}
    tables = {"t": paramserver.table(DIM, paramserver.adagrad(0.1), max_rows=2 * KEYS)}
    optimizer = paramserver.adamw(1e-3)
    model = client.model(MODEL, optimizer=optimizer, rank=options.rank, ranks=RANKS, initial=initial, tables=tables)
    weights, pause_s = model.pull(), 0.0
    while not options.limit_file.exists() or model.step < int(options.limit_file.read_text()):
        time.sleep(pause_s)
        draw = np.random.default_rng([options.seed, options.rank, model.step])
        keys = draw.integers(KEYS, size=ROWS_PER_STEP)
        rows = model.tables["t"].lookup(keys) - draw.standard_normal((ROWS_PER_STEP, DIM), np.float32)
        gradient = weights["w"] - target * np.float32(draw.uniform(0.5, 1.5))
        weights = model.push_pull({"w": gradient}, rows={"t": (keys, rows)}).result()
        print(f"step {model.step} {time.monotonic()}", flush=True)
        pause_s = options.pause


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--session", type=Path)
    parser.add_argument("--rank", type=int, required=True)
    parser.add_argument("--seed", type=int, required=True)
    parser.add_argument("--mb", type=float, required=True)
    parser.add_argument("--pause", type=float, default=0)
    parser.add_argument("--limit-file", type=Path, required=True, help="holds the number of steps, once it is known")
    options = parser.parse_args()
    with paramserver.connect(options.servers, session_file=options.session) as client:
        train(client, options)


if __name__ == "__main__":
    main()
