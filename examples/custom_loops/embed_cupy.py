"""Train a small network on a GPU with CuPy, and copy gradients to the host while the backward pass still runs.

    python examples/custom_loops/embed_cupy.py 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 [STEPS]

Gradients and weights are sent as bf16, and the GPU does the conversion. Without CuPy or a GPU, the same script runs on
NumPy.
"""

import sys
from typing import Any

import numpy as np

import paramserver

FEATURES, UNITS, BATCH, SEED = 16, 32, 64, 7


def batch(xp: Any, step: int) -> tuple[Any, Any]:
    """Generate the batch for this step on the host, and copy it to the device."""
    rng = np.random.default_rng([SEED, step])
    x = rng.standard_normal((BATCH, FEATURES), dtype=np.float32)
    return xp.asarray(x), xp.asarray(np.tanh(x.sum(axis=1, keepdims=True)))


def initial() -> dict[str, np.ndarray]:
    rng = np.random.default_rng(SEED)
    return {
        "w1": (rng.standard_normal((FEATURES, UNITS)) / 4).astype(np.float32),
        "b1": np.zeros(UNITS, np.float32),
        "w2": (rng.standard_normal((UNITS, 1)) / 4).astype(np.float32),
    }


def main(servers: str, steps: int) -> None:
    values = initial()
    with (
        paramserver.connect(servers) as client,
        client.model(
            "embed-cupy",
            values,
            optimizer=paramserver.adam(0.01),
            rank=0,
            initial=values,
            codec="bf16",
            weights_codec="bf16",
        ) as model,
    ):
        link = paramserver.Link(model)  # A Link selects the GPU of LOCAL_RANK, or NumPy if there is no GPU.
        xp = link.device.xp  # The array module: cupy or numpy.
        weights = link.pull()  # Device arrays by name. Every step reuses these arrays.
        for step in model.steps(steps):
            x, y = batch(xp, step)
            hidden = xp.maximum(x @ weights["w1"] + weights["b1"], 0)
            error = hidden @ weights["w2"] - y
            # In the backward pass, submit each gradient as soon as its kernels have been launched.
            link.put("w2", hidden.T @ error / BATCH)
            hidden_gradient = error @ weights["w2"].T * (hidden > 0) / BATCH
            link.put("b1", hidden_gradient.sum(axis=0))
            link.put("w1", x.T @ hidden_gradient)
            if step % 50 == 0:
                print(f"step {step}, loss {float((error * error).mean()):.3f}")
            # push_pull() waits for the device, and sends nothing if the device fails. result() waits for the servers.
            link.push_pull(step=step).result(timeout=60)
            weights = link.load()
        x, y = batch(xp, steps)  # Evaluate on a batch that training did not use.
        error = xp.maximum(x @ weights["w1"] + weights["b1"], 0) @ weights["w2"] - y
        print(f"{link.device.name}: step {model.step}, loss {float((error * error).mean()):.3f}")


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    main(sys.argv[1], int(sys.argv[2]) if len(sys.argv) > 2 else 200)
