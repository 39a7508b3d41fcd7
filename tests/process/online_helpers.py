"""Small models and gradients for the tests of online learning."""

from pathlib import Path

import numpy as np

import paramserver

COMPAT = Path(__file__).parents[1] / "compat"
DENSE = {"a": np.zeros(2, np.float32), "b": np.zeros(3, np.float32)}
WIDE = {"w": np.zeros(3 * 1024, np.float32)}
"""One block in each data group."""
MODES = {"bsp": paramserver.bsp(), "asp": paramserver.asp(), "ssp": paramserver.ssp(1)}


def table(optimizer, **options):
    return paramserver.table(1, optimizer, **{"max_rows": 1000, "init_scale": 0} | options)


def rows(keys, value):
    return {"t": (list(keys), np.full((len(keys), 1), value, np.float32))}


def dense(value):
    return {"a": np.ones(2, np.float32), "b": np.array([1, value, 1], np.float32)}


def counter(client, name, mode, rank=0, **options):
    options = {"ranks": 1, "block_bytes": 4096} | options
    return client.model(name, optimizer=paramserver.sgd(1.0), initial=WIDE, mode=mode, rank=rank, **options)


def events(count):
    return {"w": np.full(3 * 1024, -count, np.float32)}
