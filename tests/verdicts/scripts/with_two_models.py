"""Trains two models in turn. A restart can happen between their steps, so the model that is behind goes next."""

import os
import time

import numpy as np

import paramserver

rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
names, initial = ["actor", "critic"], {"w": np.zeros(8, np.float32)}
with paramserver.connect(timeout=600) as client:
    models = [
        client.model(one, optimizer=paramserver.sgd(0.1), ranks=ranks, rank=rank, initial=initial) for one in names
    ]
    weights = [model.pull() for model in models]
    while True:
        turn = int(models[1].step < models[0].step)
        batch = np.random.default_rng([rank, turn, models[turn].step]).random(8, np.float32)
        weights[turn] = models[turn].push_pull({"w": weights[turn]["w"] - batch}).result()
        time.sleep(0.01)
