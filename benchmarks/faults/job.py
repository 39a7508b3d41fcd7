"""A training script whose steps mostly wait, as they would for a GPU. `random_kills` runs it under the launcher."""

import time

import numpy as np

import paramserver

COMPUTE_S = 0.05


def main() -> None:
    rank, ranks = paramserver.rank(), paramserver.ranks()
    initial = {"w": np.zeros(16_384, np.float32)}
    with paramserver.connect() as client:
        model = client.model("job", optimizer=paramserver.sgd(0.1), ranks=ranks, rank=rank, initial=initial)
        weights = model.pull()
        for step in model.steps(10**9):
            time.sleep(COMPUTE_S)
            gradient = weights["w"] - np.random.default_rng([rank, step]).random(16_384, np.float32)
            weights = model.push_pull({"w": gradient}).result()


if __name__ == "__main__":
    main()
