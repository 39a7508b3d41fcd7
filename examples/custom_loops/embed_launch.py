r"""Train a linear regression in NumPy on any number of ranks, which `paramserver launch` starts and restarts.

    paramserver launch -n 4 --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 \
        -- python examples/custom_loops/embed_launch.py

Try killing a worker or a server with `kill -9`: the final weights are bit-identical to an uninterrupted run.

Two optional arguments set the number of steps and the model's name. The default name includes the number of ranks, so a
different `-n` trains a new model.
"""

import sys

import numpy as np

import paramserver

FEATURES, BATCH, SEED = 32, 64, 7
# The launcher passes each worker its rank and the number of ranks.
RANK, RANKS = paramserver.rank(), paramserver.ranks()


def main(steps: int, name: str) -> None:
    with paramserver.connect(timeout=60) as client:  # The launcher also sets the servers and the session file.
        # The first worker to get here creates the model, and the others open it.
        model = client.model(
            name,
            {"w": (FEATURES,)},
            optimizer=paramserver.sgd(0.1),
            ranks=RANKS,
            rank=RANK,
            initial={"w": np.zeros(FEATURES, np.float32)},
        )
        weights = model.pull()
        for step in model.steps(steps):  # After a restart, this resumes at the model's current step.
            if step % 50 == 0:
                print(f"step {step}")
            rng = np.random.default_rng([SEED, RANK, step])  # A restarted worker draws the same batch again.
            x = rng.standard_normal((BATCH, FEATURES), dtype=np.float32)
            error = x @ (weights["w"] - np.arange(FEATURES, dtype=np.float32))
            # The servers average the gradients of all ranks, apply SGD, and return the new weights.
            weights = model.push_pull({"w": x.T @ error / BATCH}, step=step).result()
        print(f"step {model.step}, digest {weights.digest()}, w[1] = {weights['w'][1]:.4f}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 200, sys.argv[2] if len(sys.argv) > 2 else f"embed-launch-{RANKS}")
