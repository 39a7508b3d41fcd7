"""Adam (Kingma and Ba, 2015, algorithm 1), in the form of `torch.optim.Adam`.

The bias corrections need beta1^t and beta2^t, but the result of `pow` differs between platforms. Each block of weights
therefore stores both powers as fp64 numbers, and each update multiplies the first by beta1 and the second by beta2.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self

import numpy as np

from paramserver.common.errors import Problem
from paramserver.numerics.optimizers.interface import (
    CHUNK_ELEMENTS,
    OptimizerSpec,
    State,
    Update,
    canonicalise,
    decimal,
    fused,
    mean,
    scratch,
)
from paramserver.numerics.types import Flat


@dataclass(frozen=True, slots=True)
class Adam(OptimizerSpec):
    """Adam. Update number t computes:

        gradient += weight_decay * weights
        first += (1 - beta1) * (gradient - first)
        second = beta2 * second + (1 - beta2) * gradient^2
        weights -= learning_rate / (1 - beta1^t) * first / (sqrt(second) / sqrt(1 - beta2^t) + epsilon)

    The weight decay is an L2 penalty, and is not decoupled from the gradient.
    """

    learning_rate: float
    beta1: float = 0.9
    beta2: float = 0.999
    epsilon: float = 1e-8
    weight_decay: float = 0.0

    kind: ClassVar[str] = "adam"
    slots: ClassVar[tuple[str, ...]] = ("first_moment", "second_moment")
    scalars: ClassVar[Mapping[str, float]] = {"beta1_power": 1.0, "beta2_power": 1.0}
    usual_rates: ClassVar[Mapping[str, float]] = {"mlp": 0.004, "cnn": 0.002}
    known_answer: ClassVar[str] = "b004be7378b4b7fa36cdb4bb71bbc161"

    @classmethod
    def examples(cls) -> tuple[Self, ...]:
        return cls(1e-3), cls(0.02, beta1=0.8, beta2=0.95, epsilon=1e-6, weight_decay=0.1)

    def validate(self) -> list[Problem]:
        problems = list(self._number_problems(below_one=("beta1", "beta2")))
        if self.epsilon == 0.0:
            # Without epsilon, the update would be 0 / 0 for a weight whose gradient has always been zero.
            problems.append(Problem("optimizer.epsilon", "a finite number > 0", "0.0"))
        return problems

    def in_torch(self) -> dict[str, Any]:
        betas = decimal(self.beta1), decimal(self.beta2)
        return {"betas": betas, "weight_decay": decimal(self.weight_decay)}

    def scalars_after(self, updates: int) -> tuple[float, ...]:
        return _power(self.beta1, updates), _power(self.beta2, updates)

    def _decay(self, rate: float) -> tuple[float, float]:
        """Return the L2 coefficient for the gradient, and the factor that multiplies the weights before the step."""
        return self.weight_decay, 1.0

    def update(self, update: Update) -> tuple[float, ...]:
        rate = self.learning_rate if update.learning_rate is None else update.learning_rate
        decay, kept = map(np.float32, self._decay(rate))
        power1, power2 = update.scalars[0] * self.beta1, update.scalars[1] * self.beta2
        # Compute these numbers in fp64 and round each to fp32 once. The results are the same on every machine, because
        # IEEE 754 also requires sqrt to be correctly rounded.
        stride = np.float32(rate / (1.0 - power1))
        correction = np.float32(math.sqrt(1.0 - power2))
        beta2, keep1, keep2 = np.float32(self.beta2), np.float32(1.0 - self.beta1), np.float32(1.0 - self.beta2)
        epsilon = np.float32(self.epsilon)
        if fused("adam", update, decay, stride, keep1, beta2, keep2, correction, epsilon, kept):
            return power1, power2
        for start in range(0, update.out.size, CHUNK_ELEMENTS):
            part = slice(start, start + CHUNK_ELEMENTS)
            weights, out = update.weights[part], update.out[part]
            first, second = update.slots_out[0][part], update.slots_out[1][part]
            work, summed = scratch(out.size)
            gradient = mean(update.gradient_part(part, summed), update.count, weights, decay, summed, work)
            np.subtract(gradient, update.slots[0][part], out=work)
            np.multiply(work, keep1, out=work)
            np.add(update.slots[0][part], work, out=first)
            np.multiply(gradient, gradient, out=work)
            np.multiply(work, keep2, out=work)
            np.multiply(update.slots[1][part], beta2, out=second)
            np.add(second, work, out=second)
            np.sqrt(second, out=work)
            np.divide(work, correction, out=work)
            np.add(work, epsilon, out=work)
            np.divide(first, work, out=work)
            np.multiply(work, stride, out=work)
            if kept != 1:
                weights = np.multiply(weights, kept, out=out)
            np.subtract(weights, work, out=out)
            for values in (out, first, second):
                canonicalise(values)
        return power1, power2

    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        (first, second), (power1, power2) = state
        power1, power2 = power1 * self.beta1, power2 * self.beta2
        if self.weight_decay:
            gradient = gradient + weights * np.float32(self.weight_decay)
        first = first + (gradient - first) * np.float32(1.0 - self.beta1)
        second = second * np.float32(self.beta2) + gradient * gradient * np.float32(1.0 - self.beta2)
        root: Flat = np.sqrt(second)
        divisor = root / np.float32(math.sqrt(1.0 - power2)) + np.float32(self.epsilon)
        step = first / divisor * np.float32(rate / (1.0 - power1))
        return weights - step, ((first, second), (power1, power2))


def _power(base: float, exponent: int) -> float:
    """Return `base ** exponent` by repeated squaring. Unlike `pow`, this is bit-identical on every platform."""
    result = 1.0
    while exponent:
        if exponent & 1:
            result *= base
        base *= base
        exponent >>= 1
    return result


def adam(
    learning_rate: float = 1e-3,
    *,
    beta1: float = 0.9,
    beta2: float = 0.999,
    epsilon: float = 1e-8,
    weight_decay: float = 0.0,
) -> Adam:
    """Adam (Kingma and Ba, 2015), as in `torch.optim.Adam`.

    Args:
        learning_rate: The step size.
        beta1: The decay rate of the average of gradients.
        beta2: The decay rate of the average of squared gradients.
        epsilon: Added to the denominator; `eps` in PyTorch.
        weight_decay: The L2 penalty, which is added to the gradient.

    Returns:
        The optimizer to create a model with.
    """
    return Adam(learning_rate, beta1, beta2, epsilon, weight_decay)
