"""The JAX integration. `paramserver.jax` exports its names."""
