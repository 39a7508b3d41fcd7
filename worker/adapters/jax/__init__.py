"""Trains JAX models on the parameter servers. `paramserver.jax` exports the public names.

- `optimizer`: the optax-style optimizer that a training loop calls.
- `pytrees`: converts between pytrees and named NumPy arrays.
- `optax_chain`: translates optax transformations into server-side optimizers.
"""
