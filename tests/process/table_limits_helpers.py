"""A table with one value per row, and a step that trains it."""

import numpy as np

import paramserver

KEYS = np.arange(300)


def tables(max_rows, optimizer=None, **options):
    optimizer = optimizer or paramserver.sgd(1.0)
    return {"ids": paramserver.table(1, optimizer, **{"max_rows": max_rows, "init_scale": 0.0, **options})}


def step(model, keys=KEYS, gradient=1.0, **options):
    """Returns the rows of the keys after the step."""
    model.push(rows={"ids": (keys, np.full((len(keys), 1), gradient, np.float32))}, **options).result()
    return model.tables["ids"].lookup(keys)[:, 0]
