"""The ids, gradients and optimizer that all systems get."""

from __future__ import annotations

import numpy as np

import paramserver
from paramserver.numerics.tables.keys import hashed, initial_rows
from paramserver.numerics.tables.spec import TableSpec

IDS = 10_000_000
DIM = 32
BATCH = 4096 * 26
"""The ids that one worker looks up and updates per step, including repeats: samples times features."""
EXPONENT = 1.05
RATE, EPSILON = 0.05, 1e-8
TABLE = "ids"


def table(optimizer: str = "adagrad", rows: int = IDS) -> TableSpec:
    made = getattr(paramserver, optimizer)(RATE, epsilon=EPSILON)
    return paramserver.table(DIM, made, max_rows=rows, seed=0)


def batch(draw: np.random.Generator, ids: int = IDS) -> np.ndarray:
    """Ids with Zipf popularity, the popular ones scattered. Fewer `ids` fold the same draws into a smaller range."""
    power = 1 - EXPONENT
    places = (1 + draw.random(BATCH) * (IDS**power - 1)) ** (1 / power)
    return places.astype(np.int64) * 6_180_337 % ids


def gradient(rank: int) -> np.ndarray:
    """One row per id of a batch. It replaces the backward pass, which is not measured."""
    return np.random.default_rng(1000 + rank).standard_normal((BATCH, DIM), np.float32)


def initial(ids: np.ndarray) -> np.ndarray:
    """The rows with which every system starts."""
    return initial_rows(table(), hashed(ids))
