"""Plain stochastic gradient descent, as in `torch.optim.SGD`."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self

import numpy as np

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
from paramserver.numerics.types import FLOAT_MAX, Flat


@dataclass(frozen=True, slots=True)
class Sgd(OptimizerSpec):
    """SGD. Each update computes `weights -= learning_rate * (gradient + weight_decay * weights)`."""

    learning_rate: float
    weight_decay: float = 0.0

    kind: ClassVar[str] = "sgd"
    usual_rates: ClassVar[Mapping[str, float]] = {"mlp": 0.2, "cnn": 0.1}
    known_answer: ClassVar[str] = "997e9611e49f24d78f1be415e3b5fd9b"

    @classmethod
    def examples(cls) -> tuple[Self, ...]:
        return cls(0.1), cls(0.1, weight_decay=0.01)

    def in_torch(self) -> dict[str, Any]:
        return {"momentum": 0.0, "weight_decay": decimal(self.weight_decay)}

    def largest_gradient(self) -> float:
        return FLOAT_MAX / self.learning_rate if self.learning_rate > 1 else math.inf

    def update(self, update: Update) -> tuple[float, ...]:
        rate = np.float32(self.learning_rate if update.learning_rate is None else update.learning_rate)
        decay = np.float32(self.weight_decay)
        if fused("sgd", update, decay, rate):
            return ()
        for start in range(0, update.out.size, CHUNK_ELEMENTS):
            part = slice(start, start + CHUNK_ELEMENTS)
            weights, out = update.weights[part], update.out[part]
            step, summed = scratch(out.size)
            gradient = mean(update.gradient_part(part, summed), update.count, weights, decay, summed, step)
            np.multiply(gradient, rate, out=step)
            np.subtract(weights, step, out=out)
            canonicalise(out)
        return ()

    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        if self.weight_decay:
            gradient = gradient + weights * np.float32(self.weight_decay)
        return weights - gradient * np.float32(rate), state


def sgd(learning_rate: float, *, weight_decay: float = 0.0) -> Sgd:
    """Stochastic gradient descent, as in `torch.optim.SGD` without momentum.

    Args:
        learning_rate: The step size.
        weight_decay: The L2 penalty, which is added to the gradient.

    Returns:
        The optimizer to create a model with.
    """
    return Sgd(learning_rate, weight_decay)
