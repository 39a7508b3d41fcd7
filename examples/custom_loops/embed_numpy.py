"""Write your own fault-tolerant training loop: two ranks train a linear regression in NumPy.

    python examples/custom_loops/embed_numpy.py 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 RANK [STEPS]

Run the script in two terminals, with RANK 0 and 1. Try killing a server or a worker with `kill -9` and starting it
again: the final weights are bit-identical to an uninterrupted run.
"""

import sys
from pathlib import Path

import numpy as np

import paramserver

RANKS, FEATURES, BATCH, SEED = 2, 32, 64, 7


def batch(rank: int, step: int) -> tuple[np.ndarray, np.ndarray]:
    """Return a batch that depends only on the rank and the step, so that a restarted worker repeats it exactly."""
    rng = np.random.default_rng([SEED, rank, step])
    x = rng.standard_normal((BATCH, FEATURES), dtype=np.float32)
    return x, x @ np.arange(FEATURES, dtype=np.float32) + 1


def main(servers: str, rank: int, steps: int) -> None:
    # With a session file, a restarted worker reclaims its rank without waiting for its old lease to expire.
    session = Path(f"embed_numpy-rank{rank}.session")
    with paramserver.connect(servers, session_file=session) as client:
        # The first worker to get here creates the model, and the other opens it.
        model = client.model(
            "embed-numpy",
            {"w": (FEATURES,), "b": (1,)},
            optimizer=paramserver.sgd(0.1),
            ranks=RANKS,
            rank=rank,
            initial={"w": np.zeros(FEATURES, np.float32), "b": np.zeros(1, np.float32)},
        )
        weights = model.pull()  # The weights for the current step.
        for step in model.steps(steps):  # After a restart, this resumes at the model's current step.
            x, y = batch(rank, step)
            error = x @ weights["w"] + weights["b"] - y
            gradients = {"w": x.T @ error / BATCH, "b": error.mean(keepdims=True)}
            # The new weights arrive once both ranks have pushed and a majority of the servers have stored the update.
            weights = model.push_pull(gradients, step=step).result(timeout=60)
        print(f"rank {rank}: step {model.step}, digest {weights.digest()}, b = {weights['b'][0]:.4f}")


if __name__ == "__main__":
    if len(sys.argv) < 3:
        sys.exit(__doc__)
    main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]) if len(sys.argv) > 3 else 200)
