"""A small model with tables, which a script trains for one step per day."""

import itertools
from pathlib import Path

import numpy as np

import paramserver

COMPAT = Path(__file__).resolve().parents[1] / "compat"
NAMES = (f"changes-{number}" for number in itertools.count())
TABLE = paramserver.table(2, paramserver.adagrad(0.5), max_rows=100, init_scale=0.0)
ROW = np.ones((1, 2), np.float32)


def opened(client, name, change=None, *, tables=("user",), sizes=None, **options):
    dense = {one: np.zeros(size, np.float32) for one, size in (sizes or {"low": 3, "top": 2}).items()}
    options = {"optimizer": paramserver.sgd(1.0), "rank": 0, "tables": dict.fromkeys(tables, TABLE), **options}
    return client.model(name, dense, initial=dense, change=change, **options)


def step(model):
    gradients = {one.name: np.ones(one.shape, np.float32) for one in model.spec.tensors}
    return model.push_pull(gradients, rows=dict.fromkeys(model.tables, ([1], ROW)) or None).result()


def day(client, name, change=None, **options):
    """Train one step, and return how many steps each layer has had since it was last reset."""
    with opened(client, name, change, **options) as model:
        return {name: int(-one[0]) for name, one in step(model).items()}
