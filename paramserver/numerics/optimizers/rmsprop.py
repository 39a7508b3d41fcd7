"""RMSprop (Tieleman and Hinton, 2012), in the form of `torch.optim.RMSprop` with `centered=False`."""

from __future__ import annotations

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
class RMSprop(OptimizerSpec):
    """RMSprop. Each update computes:

        average = alpha * average + (1 - alpha) * gradient^2
        direction = gradient / (sqrt(average) + epsilon)
        velocity = momentum * velocity + direction
        weights -= learning_rate * velocity

    If `momentum` is 0, the last line uses `direction` and the velocity stays unchanged, as in PyTorch.
    """

    learning_rate: float
    alpha: float = 0.99
    epsilon: float = 1e-8
    weight_decay: float = 0.0
    momentum: float = 0.0

    kind: ClassVar[str] = "rmsprop"
    slots: ClassVar[tuple[str, ...]] = ("square_average", "velocity")
    usual_rates: ClassVar[Mapping[str, float]] = {"mlp": 0.002, "cnn": 0.001}
    known_answer: ClassVar[str] = "82baba3c62a41371d5509d7d9b2a352c"

    @classmethod
    def examples(cls) -> tuple[Self, ...]:
        return cls(0.01), cls(0.002, alpha=0.9, epsilon=1e-6, weight_decay=0.01, momentum=0.8)

    def validate(self) -> list[Problem]:
        problems = list(self._number_problems(below_one=("alpha", "momentum")))
        if self.epsilon == 0.0:
            # Without epsilon, the update would be 0 / 0 for a weight whose gradient has always been zero.
            problems.append(Problem("optimizer.epsilon", "a finite number > 0", "0.0"))
        return problems

    def in_torch(self) -> dict[str, Any]:
        return {name: decimal(getattr(self, name)) for name in ("alpha", "momentum", "weight_decay")}

    def update(self, update: Update) -> tuple[float, ...]:
        rate = np.float32(self.learning_rate if update.learning_rate is None else update.learning_rate)
        alpha, share = np.float32(self.alpha), np.float32(1.0 - self.alpha)
        decay, epsilon, momentum = np.float32(self.weight_decay), np.float32(self.epsilon), np.float32(self.momentum)
        if fused("rmsprop", update, decay, rate, alpha, share, epsilon, momentum):
            return ()
        for start in range(0, update.out.size, CHUNK_ELEMENTS):
            part = slice(start, start + CHUNK_ELEMENTS)
            weights, out = update.weights[part], update.out[part]
            average, velocity = update.slots_out[0][part], update.slots_out[1][part]
            work, summed = scratch(out.size)
            gradient = mean(update.gradient_part(part, summed), update.count, weights, decay, summed, work)
            np.multiply(gradient, gradient, out=work)
            np.multiply(work, share, out=work)
            np.multiply(update.slots[0][part], alpha, out=average)
            np.add(average, work, out=average)
            np.sqrt(average, out=work)
            np.add(work, epsilon, out=work)
            np.divide(gradient, work, out=work)
            if momentum != 0:
                np.multiply(update.slots[1][part], momentum, out=velocity)
                np.add(velocity, work, out=velocity)
                canonicalise(velocity)
                np.multiply(velocity, rate, out=work)
            else:
                if update.slots_out[1] is not update.slots[1]:
                    np.copyto(velocity, update.slots[1][part])
                np.multiply(work, rate, out=work)
            np.subtract(weights, work, out=out)
            canonicalise(out)
            canonicalise(average)
        return ()

    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        average, velocity = state[0]
        if self.weight_decay:
            gradient = gradient + weights * np.float32(self.weight_decay)
        average = average * np.float32(self.alpha) + gradient * gradient * np.float32(1.0 - self.alpha)
        root: Flat = np.sqrt(average)
        direction: Flat = gradient / (root + np.float32(self.epsilon))
        if self.momentum:
            direction = velocity = velocity * np.float32(self.momentum) + direction
        return weights - direction * np.float32(rate), ((average, velocity), ())


def rmsprop(
    learning_rate: float,
    *,
    alpha: float = 0.99,
    epsilon: float = 1e-8,
    weight_decay: float = 0.0,
    momentum: float = 0.0,
) -> RMSprop:
    """RMSprop (Tieleman and Hinton, 2012), as in `torch.optim.RMSprop` with `centered=False`.

    Args:
        learning_rate: The step size.
        alpha: The smoothing constant of the average of squared gradients.
        epsilon: Added to the denominator; `eps` in PyTorch.
        weight_decay: The L2 penalty, which is added to the gradient.
        momentum: The momentum factor.

    Returns:
        The optimizer to create a model with.
    """
    return RMSprop(learning_rate, alpha, epsilon, weight_decay, momentum)
