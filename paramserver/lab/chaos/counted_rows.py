"""Defines and checks the embedding table of the counting workload. The table's rows are known exactly at every version.

Each row has one column per rank. The row with key k is updated in steps k to k + WINDOW - 1. In each of these steps,
every rank adds 1 to its own column. The row expires EXPIRY steps after its last update.

The check reports a lost update or an early eviction as missing updates. It reports a duplicated update or a lost
eviction as extra updates.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

import paramserver
from paramserver.lab.chaos.counting import RANKS, Array, Count

NAME = "rows"
WINDOW, EXPIRY = 48, 32
TABLE = paramserver.table(
    RANKS, paramserver.sgd(1.0), max_rows=1024, expire_after_steps=EXPIRY, init_scale=0.0, buckets=8
)

Keys = npt.NDArray[np.int64]


def gradient(rank: int, step: int) -> dict[str, tuple[Keys, Array]]:
    rows = np.zeros((WINDOW, RANKS), np.float32)
    rows[:, rank] = -1.0
    return {NAME: (np.arange(step - WINDOW + 1, step + 1), rows)}


def keys_around(version: int) -> Keys:
    """Return the keys that have a row at this version, plus a margin of keys on both sides."""
    return np.arange(version - 2 * (WINDOW + EXPIRY), version + WINDOW)


def check(keys: Keys, rows: Array, version: int) -> Count:
    updates = np.maximum(np.minimum(version, keys + WINDOW) - np.maximum(keys, 0), 0)
    expected = np.where(version >= keys + WINDOW + EXPIRY, 0, updates)
    excess = np.nan_to_num(rows - expected[:, None], nan=-1.0, posinf=1.0, neginf=-1.0)
    return Count(int(np.ceil(np.maximum(-excess, 0)).sum()), int(np.ceil(np.maximum(excess, 0)).sum()))
