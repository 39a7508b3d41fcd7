"""Adagrad (Duchi, Hazan and Singer, 2011), in the form of `torch.optim.Adagrad`.

The servers initialize all optimizer state to zero, so the stored sum of squares does not include
`initial_accumulator_value`. Instead, each update adds that value before it takes the square root.
"""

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
class Adagrad(OptimizerSpec):
    """Adagrad. Each update computes:

    squares += gradient^2
    rate = learning_rate / (1 + earlier_updates * lr_decay)
    weights -= rate * gradient / (sqrt(squares + initial_accumulator_value) + epsilon)
    """

    learning_rate: float
    lr_decay: float = 0.0
    weight_decay: float = 0.0
    initial_accumulator_value: float = 0.0
    epsilon: float = 1e-10

    kind: ClassVar[str] = "adagrad"
    slots: ClassVar[tuple[str, ...]] = ("square_sum",)
    scalars: ClassVar[Mapping[str, float]] = {"updates": 0.0}
    usual_rates: ClassVar[Mapping[str, float]] = {"mlp": 0.02, "cnn": 0.01}
    known_answer: ClassVar[str] = "9714fc888e7e15b8938db7b410c1e982"

    @classmethod
    def examples(cls) -> tuple[Self, ...]:
        return cls(0.01), cls(0.1, lr_decay=0.05, weight_decay=0.01, initial_accumulator_value=0.1, epsilon=1e-6)

    def validate(self) -> list[Problem]:
        problems = list(self._number_problems())
        if self.epsilon == 0.0 and self.initial_accumulator_value == 0.0:
            # Without epsilon, the update would be 0 / 0 for a weight whose gradient has always been zero.
            problems.append(Problem("optimizer.epsilon", "a finite number > 0", "0.0"))
        return problems

    def in_torch(self) -> dict[str, Any]:
        return {"lr_decay": decimal(self.lr_decay), "weight_decay": decimal(self.weight_decay)}

    def update(self, update: Update) -> tuple[float, ...]:
        rate = self.learning_rate if update.learning_rate is None else update.learning_rate
        (updates,) = update.scalars
        stride = np.float32(rate / (1.0 + updates * self.lr_decay))
        decay, epsilon = np.float32(self.weight_decay), np.float32(self.epsilon)
        initial = np.float32(self.initial_accumulator_value)
        if fused("adagrad", update, decay, stride, initial, epsilon):
            return (updates + 1.0,)
        for start in range(0, update.out.size, CHUNK_ELEMENTS):
            part = slice(start, start + CHUNK_ELEMENTS)
            weights, out = update.weights[part], update.out[part]
            squares = update.slots_out[0][part]
            work, summed = scratch(out.size)
            gradient = mean(update.gradient_part(part, summed), update.count, weights, decay, summed, work)
            np.multiply(gradient, gradient, out=work)
            np.add(update.slots[0][part], work, out=squares)
            np.add(squares, initial, out=work)
            np.sqrt(work, out=work)
            np.add(work, epsilon, out=work)
            np.divide(gradient, work, out=work)
            np.multiply(work, stride, out=work)
            np.subtract(weights, work, out=out)
            canonicalise(out)
            canonicalise(squares)
        return (updates + 1.0,)

    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        (squares,), (updates,) = state
        if self.weight_decay:
            gradient = gradient + weights * np.float32(self.weight_decay)
        squares = squares + gradient * gradient
        root: Flat = np.sqrt(squares + np.float32(self.initial_accumulator_value))
        step = gradient / (root + np.float32(self.epsilon)) * np.float32(rate / (1.0 + updates * self.lr_decay))
        return weights - step, ((squares,), (updates + 1.0,))


def adagrad(
    learning_rate: float,
    *,
    lr_decay: float = 0.0,
    weight_decay: float = 0.0,
    initial_accumulator_value: float = 0.0,
    epsilon: float = 1e-10,
) -> Adagrad:
    """Adagrad (Duchi, Hazan and Singer, 2011), as in `torch.optim.Adagrad`.

    Args:
        learning_rate: The step size.
        lr_decay: After n updates, the learning rate is divided by 1 + n * lr_decay.
        weight_decay: The L2 penalty, which is added to the gradient.
        initial_accumulator_value: The starting value of the sum of squared gradients.
        epsilon: Added to the denominator; `eps` in PyTorch.

    Returns:
        The optimizer to create a model with.
    """
    return Adagrad(learning_rate, lr_decay, weight_decay, initial_accumulator_value, epsilon)
