"""AdamW (Loshchilov and Hutter, 2019), in the form of `torch.optim.AdamW`: Adam with decoupled weight decay."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import numpy as np

from paramserver.numerics.optimizers.adam import Adam
from paramserver.numerics.optimizers.interface import State
from paramserver.numerics.types import Flat


@dataclass(frozen=True, slots=True)
class AdamW(Adam):
    """AdamW. Each update multiplies the weights by `1 - learning_rate * weight_decay`, and then makes an Adam step.

    The weight decay does not affect Adam's moments.
    """

    weight_decay: float = 0.01

    kind: ClassVar[str] = "adamw"
    known_answer: ClassVar[str] = "ad63609ac626dc6a14c845ad568fc0fb"

    def _decay(self, rate: float) -> tuple[float, float]:
        return 0.0, 1.0 - rate * self.weight_decay

    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        plain = Adam(self.learning_rate, self.beta1, self.beta2, self.epsilon)
        return plain.textbook(weights * np.float32(1.0 - rate * self.weight_decay), gradient, state, rate)


def adamw(
    learning_rate: float = 1e-3,
    *,
    beta1: float = 0.9,
    beta2: float = 0.999,
    epsilon: float = 1e-8,
    weight_decay: float = 0.01,
) -> AdamW:
    """Adam with decoupled weight decay (Loshchilov and Hutter, 2019), as in `torch.optim.AdamW`.

    Args:
        learning_rate: The step size.
        beta1: The decay rate of the average of gradients.
        beta2: The decay rate of the average of squared gradients.
        epsilon: Added to the denominator; `eps` in PyTorch.
        weight_decay: Each step multiplies the weights by 1 - learning_rate * weight_decay.

    Returns:
        The optimizer to create a model with.
    """
    return AdamW(learning_rate, beta1, beta2, epsilon, weight_decay)
