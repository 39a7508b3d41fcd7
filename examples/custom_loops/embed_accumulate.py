"""Gradient accumulation: train a linear regression on batches that are computed as several micro-batches.

    python examples/custom_loops/embed_accumulate.py 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 [STEPS]

The client sums the gradients of the micro-batches, and pushes the sum once per step.
"""

import sys

import numpy as np

import paramserver

FEATURES, MICRO_BATCHES, ROWS, SEED = 32, 4, 16, 7


def main(servers: str, steps: int) -> None:
    with paramserver.connect(servers) as client:
        zeros = {"w": np.zeros(FEATURES, np.float32), "b": np.zeros(1, np.float32)}
        model = client.model("embed-accumulate", zeros, optimizer=paramserver.sgd(0.1), rank=0, initial=zeros)
        weights = model.pull()
        for step in model.steps(steps):
            rng = np.random.default_rng([SEED, step])
            for _ in range(MICRO_BATCHES):
                x = rng.standard_normal((ROWS, FEATURES), dtype=np.float32)
                error = x @ weights["w"] + weights["b"] - (x @ np.arange(FEATURES, dtype=np.float32) + 1)
                # The client sums in float32 and in call order, so the result is reproducible.
                model.accumulate({"w": x.T @ error / ROWS, "b": error.mean(keepdims=True)}, weight=1 / MICRO_BATCHES)
            pushed = model.push(step=step).result(timeout=60)  # Unlike push_pull(), push() returns no weights.
            weights = model.pull(version=pushed.version, out=weights)
        # You can also pull individual tensors by name.
        print(f"step {model.step}, b = {model.pull(['b'])['b'][0]:.4f}")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 150)
