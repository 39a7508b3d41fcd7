"""An optax-style optimizer for JAX pytrees. It needs `pip install 'paramserver[jax]'`."""

from paramserver.worker.adapters.jax.optimizer import Optimizer as Optimizer
from paramserver.worker.adapters.jax.optimizer import State as State
from paramserver.worker.adapters.jax.optimizer import named as named
from paramserver.worker.adapters.jax.optimizer import optimizer as optimizer
from paramserver.worker.adapters.jax.optimizer import rebuilt as rebuilt

__all__ = ["Optimizer", "State", "named", "optimizer", "rebuilt"]
