"""Linear regression in JAX."""

import time

import jax
import jax.numpy as jnp

import paramserver

gradient = jax.jit(jax.grad(lambda params, key: jnp.mean((params["w"] - jax.random.uniform(key, (8,))) ** 2)))
with paramserver.connect(timeout=600) as client:
    optimizer = paramserver.jax.optimizer(client, "regression", paramserver.adam(0.01))
    state = optimizer.init({"w": jnp.zeros(8)})
    params, key = optimizer.pull(), jax.random.key(optimizer.model.rank)
    for step in optimizer.model.steps(10**9):
        own = jax.random.fold_in(key, step)
        params, state = optimizer.step(gradient(params, own), state)
        time.sleep(0.01)
