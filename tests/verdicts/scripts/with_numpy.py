"""Linear regression in NumPy. The only argument is the output directory."""

import os
import sys
import time
from pathlib import Path

import numpy as np

import paramserver

rank, ranks, output = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"]), Path(sys.argv[1])
name, initial = "regression", {"w": np.zeros(8, np.float32)}
with paramserver.connect(timeout=600) as client:
    # set-up
    model = client.model(name, optimizer=paramserver.sgd(0.1), ranks=ranks, rank=rank, initial=initial)
    weights = model.pull()
    for step in model.steps(10**9):
        batch = np.random.default_rng([rank, step]).random(8, np.float32)
        gradient = weights["w"] - batch
        weights = model.push_pull({"w": gradient}).result()
        time.sleep(0.01)
