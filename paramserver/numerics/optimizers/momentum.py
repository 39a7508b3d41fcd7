"""Stochastic gradient descent with momentum, as in `torch.optim.SGD` with `momentum` and no dampening."""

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
from paramserver.numerics.optimizers.sgd import Sgd
from paramserver.numerics.types import FLOAT_MAX, Flat


@dataclass(frozen=True, slots=True)
class Momentum(OptimizerSpec):
    """SGD with momentum. Each update computes:

        velocity = momentum * velocity + gradient
        weights -= learning_rate * velocity

    With `nesterov`, the second line uses `gradient + momentum * velocity` instead of `velocity`.
    """

    learning_rate: float
    momentum: float = 0.9
    nesterov: bool = False
    weight_decay: float = 0.0

    kind: ClassVar[str] = "momentum"
    slots: ClassVar[tuple[str, ...]] = ("velocity",)
    usual_rates: ClassVar[Mapping[str, float]] = {"mlp": 0.1, "cnn": 0.02}
    known_answer: ClassVar[str] = "c41159f8f2ce40ee980f77604ec292e2"

    @classmethod
    def examples(cls) -> tuple[Self, ...]:
        return cls(0.05), cls(0.05, 0.7, nesterov=True, weight_decay=0.003)

    def validate(self) -> list[Problem]:
        return list(self._number_problems(below_one=("momentum",)))

    def in_torch(self) -> dict[str, Any]:
        return {"momentum": decimal(self.momentum), "weight_decay": decimal(self.weight_decay)}

    def largest_gradient(self) -> float:
        # The velocity applies a gradient 1 / (1 - momentum) times in total.
        return FLOAT_MAX * (1.0 - self.momentum) / max(1.0, self.learning_rate)

    def update(self, update: Update) -> tuple[float, ...]:
        rate = np.float32(self.learning_rate if update.learning_rate is None else update.learning_rate)
        momentum, decay = np.float32(self.momentum), np.float32(self.weight_decay)
        if fused("momentum", update, decay, rate, momentum, self.nesterov):
            return ()
        for start in range(0, update.out.size, CHUNK_ELEMENTS):
            part = slice(start, start + CHUNK_ELEMENTS)
            weights, out = update.weights[part], update.out[part]
            velocity = update.slots_out[0][part]
            step, summed = scratch(out.size)
            gradient = mean(update.gradient_part(part, summed), update.count, weights, decay, summed, step)
            np.multiply(update.slots[0][part], momentum, out=velocity)
            np.add(velocity, gradient, out=velocity)
            if self.nesterov:
                np.multiply(velocity, momentum, out=step)
                np.add(gradient, step, out=step)
                np.multiply(step, rate, out=step)
            else:
                np.multiply(velocity, rate, out=step)
            np.subtract(weights, step, out=out)
            canonicalise(out)
            canonicalise(velocity)
        return ()

    def update_tensor(self, update: Update, updates: int) -> None:
        if self.momentum:
            self.update(update)
            return
        # As in PyTorch, a step without momentum leaves the velocity unchanged.
        Sgd(self.learning_rate, self.weight_decay).update(update)
        if not np.may_share_memory(update.slots_out[0], update.slots[0]):
            np.copyto(update.slots_out[0], update.slots[0])

    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        momentum = np.float32(self.momentum)
        if self.weight_decay:
            gradient = gradient + weights * np.float32(self.weight_decay)
        velocity = state[0][0] * momentum + gradient
        along = gradient + velocity * momentum if self.nesterov else velocity
        return weights - along * np.float32(rate), ((velocity,), ())


def momentum(
    learning_rate: float, momentum: float = 0.9, *, nesterov: bool = False, weight_decay: float = 0.0
) -> Momentum:
    """Stochastic gradient descent with momentum, as in `torch.optim.SGD`.

    Args:
        learning_rate: The step size.
        momentum: The momentum factor.
        nesterov: Whether to use Nesterov momentum.
        weight_decay: The L2 penalty, which is added to the gradient.

    Returns:
        The optimizer to create a model with.
    """
    return Momentum(learning_rate, momentum, nesterov, weight_decay)
