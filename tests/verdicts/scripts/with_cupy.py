"""Linear regression in CuPy, with the weights on the GPU."""

import os
import time

import cupy as cp
import numpy as np

import paramserver

rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
initial, options = {"w": np.zeros(8, np.float32)}, {"ranks": ranks, "rank": rank, "weights_codec": "bf16"}
with paramserver.connect(timeout=600) as client:
    model = client.model("regression", optimizer=paramserver.sgd(0.1), initial=initial, **options)
    weights = {"w": cp.asarray(model.pull()["w"])}
    for step in model.steps(10**9):
        gradient = weights["w"] - cp.asarray(np.random.default_rng([rank, step]).random(8, np.float32))
        model.push_pull({"w": gradient}, out=weights).result()
        time.sleep(0.01)
