"""An optax-style optimizer for JAX pytrees. It needs `pip install 'paramserver[jax]'`."""

from paramserver.worker.jax import Optimizer as Optimizer
from paramserver.worker.jax import State as State
from paramserver.worker.jax import named as named
from paramserver.worker.jax import optimizer as optimizer
from paramserver.worker.jax import rebuilt as rebuilt

__all__ = ["Optimizer", "State", "named", "optimizer", "rebuilt"]
