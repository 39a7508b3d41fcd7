"""A pseudo-optimizer that overwrites the weights with the sum or mean of the values that the ranks push.

It is used when the real optimizer runs on the workers, and the servers only combine and store values.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, ClassVar, Self

import numpy as np

from paramserver.numerics.codecs import Encoded, floats
from paramserver.numerics.optimizers.interface import OptimizerSpec, State, Update, canonicalise
from paramserver.numerics.types import Flat


@dataclass(frozen=True, slots=True)
class Replace(OptimizerSpec):
    """Sets `weights = gradient`. The hyperparameters exist only because every optimizer must have them.

    With the reduction MEAN, a step is an all-reduce whose result is stored durably. With SUM, if only one rank
    contributes to a block, the block receives an exact copy of that rank's bytes. The bytes do not have to be valid
    floats.
    """

    learning_rate: float = 0.0
    weight_decay: float = 0.0

    kind: ClassVar[str] = "replace"
    usual_rates: ClassVar[Mapping[str, float]] = {}
    known_answer: ClassVar[str] = "9e4a662e44f1135775de1c41a97724f5"

    @classmethod
    def examples(cls) -> tuple[Self, ...]:
        return (cls(),)

    def in_torch(self) -> dict[str, Any]:
        return {}

    def largest_gradient(self) -> float:
        return math.inf

    def update(self, update: Update) -> tuple[float, ...]:
        if update.count == 1:
            floats(update.gradient, update.out)
        else:
            values = floats(update.gradient, update.out if isinstance(update.gradient, Encoded) else None)
            np.divide(values, np.float32(update.count), out=update.out)
            canonicalise(update.out)
        return ()

    def textbook(self, weights: Flat, gradient: Flat, state: State, rate: float) -> tuple[Flat, State]:
        return gradient.copy(), state
