"""A worker of `paramserver demo --tables`: it trains a click model on generated data, through the public API alone.

It prints one JSON object per step and one at the end. A batch depends only on the seed, the rank and the step, so a
restarted worker computes the same gradient.
"""

from __future__ import annotations

import argparse
import json
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

import paramserver
from paramserver.common.checksum import digest
from paramserver.numerics.tables.keys import hashed

RANKS, FIELDS, DIM, BATCH, HELD_OUT = 2, 8, 8, 256, 4096
TABLE = paramserver.table(
    DIM, paramserver.adagrad(0.1), max_rows=1_000_000, admit_after=2, expire_after_steps=20, buckets=16
)
TIMEOUT_S = 600.0

Array = npt.NDArray[Any]


def examples(random: np.random.Generator, count: int) -> tuple[Array, Array]:
    """Generate examples, and return their keys and whether each example was clicked.

    The keys have the shape (count, FIELDS) and a long-tailed distribution. Each key has a hidden effect on the odds of
    a click.
    """
    keys = random.zipf(1.3, (count, FIELDS)) % 2**40 + (np.arange(FIELDS) << 40)
    effects = (hashed(keys + 1) % np.uint64(1001)).reshape(keys.shape) / 500 - 1
    return keys, effects.sum(axis=1) + random.logistic(0, 0.2, count) > 0


def probability(weights: Mapping[str, Array], pooled: Array) -> Array:
    return np.asarray(1 / (1 + np.exp(-(pooled * weights["w"]).sum(axis=1) - weights["b"])))


def train(model: paramserver.Model, seed: int, steps: int, gate: Path) -> None:
    table, weights, allowed = model.tables["ids"], model.pull(), 0
    for step in model.steps(steps):
        while step >= allowed and step >= (allowed := int(gate.read_text())):
            time.sleep(0.01)
        keys, clicked = examples(np.random.default_rng([seed, 1 + (model.rank or 0), step]), BATCH)
        pooled = table.lookup(keys).sum(axis=1)
        predicted = probability(weights, pooled)
        error = (predicted - clicked) / BATCH
        dense = {"w": (error[:, None] * pooled).sum(axis=0), "b": error.sum(keepdims=True)}
        rows = np.broadcast_to(error[:, None, None] * weights["w"], (BATCH, FIELDS, DIM))
        weights = model.push_pull(dense, rows={"ids": (keys, rows)}, step=step).result()
        loss = -np.log(np.where(clicked, predicted, 1 - predicted).clip(1e-9)).mean()
        print(
            json.dumps({"event": "step", "steps": step + 1, "loss": float(loss), "time": time.monotonic()}), flush=True
        )
    keys, clicked = examples(np.random.default_rng([seed, 0]), HELD_OUT)
    rows = table.lookup(keys)
    result = {
        "event": "end",
        "accuracy": float(np.mean((probability(weights, rows.sum(axis=1)) > 0.5) == clicked)),
        "baseline": float(max(clicked.mean(), 1 - clicked.mean())),
        "digest": digest([weights.flat.tobytes(), rows.tobytes()]).hex(),
    }
    print(json.dumps(result), flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--servers", required=True)
    parser.add_argument("--name", required=True)
    for flag in ("--rank", "--seed", "--steps"):
        parser.add_argument(flag, type=int, required=True)
    parser.add_argument("--session", type=Path, required=True)
    parser.add_argument("--gate", type=Path, required=True, help="a file with the number of steps that may be taken")
    options = parser.parse_args()
    dense = {"w": np.full(DIM, 0.3, np.float32), "b": np.zeros(1, np.float32)}
    with paramserver.connect(options.servers, timeout=TIMEOUT_S, session_file=options.session) as client:
        model = client.model(
            options.name,
            dense,
            optimizer=paramserver.adam(1e-3),
            ranks=RANKS,
            rank=options.rank,
            initial=dense,
            tables={"ids": TABLE},
        )
        train(model, options.seed, options.steps, options.gate)


if __name__ == "__main__":
    main()
