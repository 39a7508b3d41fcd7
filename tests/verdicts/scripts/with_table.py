"""Trains four rows of an embedding table."""

import os
import time

import numpy as np

import paramserver

rank, ranks, keys = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), np.arange(4)
tables = {"items": paramserver.table(dim=2, optimizer=paramserver.sgd(0.1), max_rows=100)}
pretrained = keys, np.full((4, 2), 5, np.float32)
with paramserver.connect(timeout=600) as client:
    model = client.model("items", tables=tables, ranks=ranks, rank=rank, initial_rows={"items": pretrained})
    table = model.tables["items"]
    for step in model.steps(10**9):
        gradient = table.lookup(keys) - np.random.default_rng([rank, step]).random((4, 2), np.float32)
        model.push_pull(rows={"items": (keys, gradient)}).result()
        time.sleep(0.01)
