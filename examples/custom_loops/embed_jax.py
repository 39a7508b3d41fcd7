r"""Train a small network in JAX on any number of ranks, with the optimizer on the servers.

    paramserver launch -n 2 --servers 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 \
        -- python examples/custom_loops/embed_jax.py

Try killing a server or a worker with `kill -9`. The launcher restarts the worker, and the final weights are
bit-identical to an uninterrupted run. Two optional arguments set the number of steps and the model's name.
"""

import os
import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import paramserver

FEATURES, HIDDEN, BATCH, SEED = 8, 32, 64, 7
RANKS = os.environ.get("WORLD_SIZE", "1")


def batch(rank: int, step: int) -> tuple[np.ndarray, np.ndarray]:
    """Return a batch that depends only on the rank and the step, so that a restarted worker repeats it exactly."""
    rng = np.random.default_rng([SEED, rank, step])
    x = rng.standard_normal((BATCH, FEATURES), dtype=np.float32)
    return x, np.sin(x[:, :1] + x[:, 1:2])


def loss(params: Any, x: Any, y: Any) -> Any:
    hidden = jnp.tanh(x @ params["hidden"]["w"] + params["hidden"]["b"])
    return jnp.mean((hidden @ params["out"]["w"] + params["out"]["b"] - y) ** 2)


def initial() -> Any:
    first, second = jax.random.split(jax.random.key(SEED))
    return {
        "hidden": {"w": jax.random.normal(first, (FEATURES, HIDDEN)) / 3, "b": jnp.zeros(HIDDEN)},
        "out": {"w": jax.random.normal(second, (HIDDEN, 1)) / 6, "b": jnp.zeros(1)},
    }


def select_device() -> None:
    """Compute on the GPU of this rank. By default, every rank would use GPU 0, and reserve most of its memory."""
    os.environ.setdefault("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    devices = jax.local_devices()
    jax.config.update("jax_default_device", devices[int(os.environ.get("LOCAL_RANK", "0")) % len(devices)])


def main(steps: int, name: str) -> None:
    select_device()
    loss_and_gradient = jax.jit(jax.value_and_grad(loss))
    with paramserver.connect() as client:  # The launcher sets the servers, session file and rank in the environment.
        # With optax alone: opt = optax.adam(1e-2)
        opt = paramserver.jax.optimizer(client, name, paramserver.adam(1e-2))
        params = initial()
        state = opt.init(params)
        params = opt.pull()  # Start from the servers' weights, so that a restarted worker resumes the run.
        rank = opt.model.rank or 0
        for step in opt.model.steps(steps):
            value, grads = loss_and_gradient(params, *batch(rank, step))
            if step % 50 == 0:
                print(f"step {step}, loss {value:.4f}")
            # With optax alone: updates, state = opt.update(grads, state); params = optax.apply_updates(params, updates)
            params, state = opt.step(grads, state)
        test_loss = loss(params, *batch(opt.model.spec.ranks, 0))
        print(f"step {state.step}, digest {opt.model.pull().digest()}, loss {test_loss:.4f}")


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 200, sys.argv[2] if len(sys.argv) > 2 else f"embed-jax-{RANKS}")
