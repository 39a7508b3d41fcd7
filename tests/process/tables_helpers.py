"""A small test model with an embedding table, and row gradients for it."""

from __future__ import annotations

import numpy as np

import paramserver

DIM = 4
ONES = {"w": np.ones(3, np.float32)}


def table(optimizer=None, dim=DIM, **options):
    return paramserver.table(dim, optimizer or paramserver.sgd(1.0), **{"max_rows": 10_000, "buckets": 8, **options})


def opened(client, name, rank=0, tables=None, **options):
    """A model whose dense weights are ones, and whose rows are zeros until they are updated."""
    tables = tables or {"ids": table(init_scale=0.0)}
    return client.model(name, ONES, optimizer=paramserver.sgd(1.0), initial=ONES, rank=rank, tables=tables, **options)


def ones(keys, value=1.0):
    return {"ids": (keys, np.full((*np.shape(keys), DIM), value, np.float32))}


def first_column(model, keys, **options):
    return model.tables["ids"].lookup(keys, **options)[..., 0].tolist()
