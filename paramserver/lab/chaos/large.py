"""Trains a model of any size without a pause and with default timeouts, and checks the result of every step.

The dense weights repeat after PERIOD values, so the NumPy reference trains only that many. Each step also adds 1 to the
next window of a full table, so a row holds its initial value plus the number of passes over the table.
"""

from __future__ import annotations

import argparse
import math
import time
from pathlib import Path

import numpy as np

import paramserver
from paramserver.lab.chaos.counted_rows import Keys
from paramserver.lab.chaos.lines import Lines
from paramserver.lab.simulation.reference import Array, Block

PERIOD = 1021
"""A prime, so that neighboring blocks differ."""
DIM = 128
WINDOW_BYTES_MAX = 16e6
OPTIMIZER = paramserver.adamw(1e-3)


class Expected:
    """The inputs and the correct results of each step."""

    def __init__(self, model_mb: int, table_mb: int) -> None:
        self.shape = (max(1, model_mb * 10**6 // (4 * PERIOD)), PERIOD)
        self.windows = max(1, math.ceil(table_mb * 1e6 / WINDOW_BYTES_MAX))
        self.window_rows = table_mb * 10**6 // (4 * DIM * self.windows)
        self._version, self._weights = 0, np.zeros(PERIOD, np.float32)
        self._block = Block(OPTIMIZER, self._weights)

    def gradient(self, step: int) -> Array:
        return np.random.default_rng(step).standard_normal(PERIOD, np.float32)

    def weights(self, version: int) -> Array:
        """Return one period of the weights. Versions must not decrease between calls."""
        while self._version < version:
            self._weights = self._block.update(self._weights, self.gradient(self._version))
            self._version += 1
        return self._weights

    def window(self, step: int) -> tuple[Keys, Array]:
        """Return the keys that a step updates, and their rows before that step."""
        passes, window = divmod(step, self.windows)
        keys = np.arange(self.window_rows) + window * self.window_rows
        return keys, np.repeat((keys % PERIOD + passes).astype(np.float32)[:, None], DIM, axis=1)


def train(client: paramserver.Client, name: str, expected: Expected, lines: Lines) -> None:
    count = expected.windows * expected.window_rows
    model = client.model(
        name,
        {"w": expected.shape},
        optimizer=OPTIMIZER,
        rank=0,
        ranks=1,
        timeout=3600,  # Filling a table can take minutes. The run has its own limit for the first step.
        initial=lambda: {"w": np.zeros(expected.shape, np.float32)},
        tables={"rows": paramserver.table(DIM, paramserver.sgd(1.0), max_rows=count)} if count else None,
        initial_rows={"rows": lambda: map(expected.window, range(expected.windows))} if count else None,
    )
    gradient, weights = model.buffer(), model.pull()
    row_gradients = np.full((expected.window_rows, DIM), -1, np.float32)
    while True:
        step = model.step
        gradient["w"][:] = expected.gradient(step)
        keys, before = expected.window(step)
        rows = {"rows": (keys, row_gradients)} if count else None
        model.push_pull(gradient, rows=rows, step=step, out=weights).result()
        done_s = time.monotonic()
        if (weights["w"].view(np.uint32) != expected.weights(step + 1).view(np.uint32)).any():
            lines.write("differs", what=f"the {name} model has wrong weights after step {step}")
        if count and not np.array_equal(model.tables["rows"].lookup(keys), before + 1):
            lines.write("differs", what=f"the {name} model has wrong rows after step {step}")
        lines.write("step", done_s, step=step)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    for argument, kind in {"servers": str, "name": str, "record": Path, "model_mb": int, "table_mb": int}.items():
        parser.add_argument(argument, type=kind)
    options = parser.parse_args()
    with paramserver.connect(options.servers, session_file=options.record.with_suffix(".session")) as connected:
        train(connected, options.name, Expected(options.model_mb, options.table_mb), Lines(options.record))
