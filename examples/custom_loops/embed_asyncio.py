"""Use the asyncio client: two ranks train a linear regression as two tasks in one process.

    python examples/custom_loops/embed_asyncio.py 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 [STEPS]

Both ranks print the same digest, because they finish with identical weights.
"""

import asyncio
import sys

import numpy as np

import paramserver
from paramserver import aio

RANKS, FEATURES, BATCH, SEED = 2, 32, 64, 7
SPEC = paramserver.Spec({"w": (FEATURES,), "b": (1,)}, paramserver.sgd(0.1), ranks=RANKS)


async def train(client: aio.Client, rank: int, steps: int) -> paramserver.Tensors:
    """Train as one rank, and return the final weights."""
    zeros = {"w": np.zeros(FEATURES, np.float32), "b": np.zeros(1, np.float32)}
    async with await client.model("embed-asyncio", SPEC, rank=rank, initial=zeros) as model:
        weights = await model.pull()
        for step in model.steps(steps):
            rng = np.random.default_rng([SEED, rank, step])
            x = rng.standard_normal((BATCH, FEATURES), dtype=np.float32)
            error = x @ weights["w"] + weights["b"] - (x @ np.arange(FEATURES, dtype=np.float32) + 1)
            gradients = {"w": x.T @ error / BATCH, "b": error.mean(keepdims=True)}
            # The step completes once both ranks have pushed. While this task waits, the other one runs.
            weights = await model.push_pull(gradients, step=step, timeout=60)
        return weights


async def main(servers: str, steps: int) -> None:
    async with aio.connect(servers) as client:
        results = await asyncio.gather(*(train(client, rank, steps) for rank in range(RANKS)))
    for rank, weights in enumerate(results):
        print(f"rank {rank}: version {weights.version}, digest {weights.digest()}, b = {weights['b'][0]:.4f}")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    asyncio.run(main(sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 150))
