"""Implements the optimizers of embedding tables, which update only the rows that have a gradient in a step.

A stored row consists of its weights, followed by its optimizer state. Each named piece of that state is a *slot*.

An update has two stages. First, `rule_of` computes the few numbers that the step's formula needs, such as the effective
learning rate. Then `updated` applies the formula to the rows with NumPy. `numerics/kernels/rows.c` is a faster
implementation of `updated` with bit-identical results (S13 deterministic-arithmetic).
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace
from enum import IntEnum
from typing import ClassVar, NamedTuple, TypeAlias

import numpy as np

from paramserver.common.errors import Problem
from paramserver.numerics.optimizers import Adagrad, Adam, Sgd
from paramserver.numerics.optimizers.interface import SQUARED_MAX, canonicalise, decimal
from paramserver.numerics.types import FLOAT, FLOAT_MAX, Flat, float32

_LANES = 8
"""The number of partial sums in `_row_sums`. Column j is added to sum j % 8, and the sums are then added pairwise."""
_FTRL_RATE_MIN = 1e-20
"""FTRL treats a learning rate up to this value as 0, because dividing by it could overflow."""


@dataclass(frozen=True)
class _OnlyForTables:
    learning_rate: float

    def __post_init__(self) -> None:
        for name, value in self.numbers().items():
            object.__setattr__(self, name, float32(value))

    def __str__(self) -> str:
        shown = (f"{name}={decimal(value):.9g}" for name, value in self.numbers().items())
        return f"{type(self).__name__}({', '.join(shown)})"

    def numbers(self) -> dict[str, float]:
        """Return the hyperparameters by name."""
        return asdict(self)

    def _problems(self, guard: str) -> list[Problem]:
        """Return the invalid hyperparameters. `guard` names the hyperparameter that prevents a division by zero."""
        numbers = self.numbers()
        problems = [
            Problem(f"optimizer.{name}", "a finite number >= 0", repr(value))
            for name, value in numbers.items()
            if not (math.isfinite(value) and value >= 0.0)
        ]
        if numbers[guard] == 0.0 and numbers["initial_accumulator_value"] == 0.0:
            problems.append(Problem(f"optimizer.{guard}", "a finite number > 0", "0.0"))
        return problems


@dataclass(frozen=True)
class RowwiseAdagrad(_OnlyForTables):
    """Adagrad with one accumulator per row. Each update of a row computes:

    squares += mean(gradient^2)
    weights -= learning_rate / (sqrt(squares + initial_accumulator_value) + epsilon) * gradient
    """

    weight_decay: float = 0.0
    initial_accumulator_value: float = 0.0
    epsilon: float = 1e-10

    kind: ClassVar[str] = "rowwise_adagrad"
    slots: ClassVar[tuple[str, ...]] = ("square_sum",)

    def validate(self) -> list[Problem]:
        """Return the invalid parameters."""
        return self._problems("epsilon")


@dataclass(frozen=True)
class Ftrl(_OnlyForTables):
    """FTRL-Proximal (McMahan et al., 2013, algorithm 1). The slots are the paper's n and z."""

    l1: float = 0.0
    l2: float = 0.0
    beta: float = 1.0
    initial_accumulator_value: float = 0.0

    kind: ClassVar[str] = "ftrl"
    slots: ClassVar[tuple[str, ...]] = ("square_sum", "linear")

    def validate(self) -> list[Problem]:
        """Return the invalid parameters."""
        return self._problems("beta")


def rowwise_adagrad(
    learning_rate: float, *, weight_decay: float = 0.0, initial_accumulator_value: float = 0.0, epsilon: float = 1e-10
) -> RowwiseAdagrad:
    """Adagrad with one accumulator per row, as in TorchRec. It needs about half the memory of `adagrad`.

    Args:
        learning_rate: The step size.
        weight_decay: The L2 penalty, which is added to the gradient of the rows that a step touches.
        initial_accumulator_value: The starting value of the sum of mean squared gradients.
        epsilon: Added to the denominator.

    Returns:
        An optimizer for embedding tables only. Creating the table raises `InvalidArgument` if a value is invalid.
    """
    return RowwiseAdagrad(learning_rate, weight_decay, initial_accumulator_value, epsilon)


def ftrl(
    learning_rate: float, *, l1: float = 0.0, l2: float = 0.0, beta: float = 1.0, initial_accumulator_value: float = 0.0
) -> Ftrl:
    """FTRL-Proximal (McMahan et al., 2013), whose L1 penalty sets weights to exactly zero.

    FTRL computes a weight from its gradients, so the first update of a row discards most of its random initial value.
    Pretrained values are not discarded. A change of the learning rate affects only later gradients.

    Args:
        learning_rate: The paper's alpha. A step with a rate of 0 changes no weight.
        l1: The L1 penalty.
        l2: The L2 penalty. It equals twice the `l2_regularization_strength` of Keras.
        beta: Added to the square root of the sum of squared gradients.
        initial_accumulator_value: The starting value of the sum of squared gradients.

    Returns:
        An optimizer for embedding tables only. Creating the table raises `InvalidArgument` if a value is invalid.
    """
    return Ftrl(learning_rate, l1, l2, beta, initial_accumulator_value)


RowOptimizer: TypeAlias = Sgd | Adagrad | RowwiseAdagrad | Adam | Ftrl
ROW_OPTIMIZERS: dict[str, type[RowOptimizer]] = {one.kind: one for one in (Sgd, Adagrad, RowwiseAdagrad, Adam, Ftrl)}


def row_optimizer(kind: str, numbers: Mapping[str, float]) -> RowOptimizer:
    """Create an optimizer from its `kind` and the result of its `numbers()`. Raises ValueError if a name is unknown."""
    try:
        return ROW_OPTIMIZERS[kind](**numbers)
    except KeyError, TypeError:
        raise ValueError(f"unknown table optimizer {kind!r} with parameters {numbers!r}") from None


def slot_columns(optimizer: RowOptimizer, dim: int) -> dict[str, slice]:
    """Return the columns of a stored row that hold each slot of the optimizer."""
    size = 1 if isinstance(optimizer, RowwiseAdagrad) else dim
    return {name: slice(dim + at * size, dim + (at + 1) * size) for at, name in enumerate(optimizer.slots)}


def largest_row_gradient(optimizer: RowOptimizer, dim: int) -> float:
    """Return `OptimizerSpec.largest_gradient` for rows of `dim` weights."""
    if isinstance(optimizer, RowwiseAdagrad):  # It adds the squares of a row.
        return SQUARED_MAX / math.sqrt(dim)
    if isinstance(optimizer, Ftrl):  # It also divides the gradient by the rate.
        return min(SQUARED_MAX, FLOAT_MAX * max(optimizer.learning_rate, _FTRL_RATE_MIN))
    return optimizer.largest_gradient()


class Formula(IntEnum):
    """The update formulas. The values must match the enum in `numerics/kernels/rows.c`."""

    SGD = 0
    ADAGRAD = 1
    ROWWISE_ADAGRAD = 2
    ADAM = 3
    FTRL = 4
    """The FTRL formula of older servers, in which a change of the learning rate rescales the weights."""
    FTRL_ANY_RATE = 5
    """The current FTRL formula, which supports a changing rate.

    It is bit-identical to FTRL while the rate is constant.
    """


class RowUpdateRule(NamedTuple):
    """The formula and the numbers for the update of one step. Every number is rounded to float32 before use."""

    formula: Formula
    divisor: float
    rate: float
    weight_decay: float = 0.0
    epsilon: float = 0.0
    """The optimizer's `epsilon`. For FTRL, this field holds `beta` instead."""
    initial: float = 0.0
    first: float = 0.0
    """For Adam, 1 - beta1. For FTRL, the L1 penalty."""
    second: float = 0.0
    """For Adam, 1 - beta2. For FTRL, the L2 penalty."""


def rule_of(
    optimizer: RowOptimizer, updates: int, divisor: float, learning_rate: float | None, *, revised: bool = True
) -> RowUpdateRule:
    """Return the rule for the next update of a table that has been updated in `updates` earlier steps.

    Gradients are divided by `divisor`. If `revised` is false, FTRL uses the formula of older servers. All replicas must
    get the same result, so `revised` stays false until all servers have been upgraded.
    """
    rate = optimizer.learning_rate if learning_rate is None else float32(learning_rate)
    if isinstance(optimizer, Ftrl):
        # The FTRL formula divides by the rate. Use an SGD step with a rate of 0 instead, which changes nothing.
        if rate <= (_FTRL_RATE_MIN if revised else 0.0):
            return RowUpdateRule(Formula.SGD, divisor, 0.0)
        formula, initial = Formula.FTRL_ANY_RATE if revised else Formula.FTRL, optimizer.initial_accumulator_value
        return RowUpdateRule(formula, divisor, rate, 0.0, optimizer.beta, initial, optimizer.l1, optimizer.l2)
    decay = optimizer.weight_decay
    if isinstance(optimizer, Sgd):
        return RowUpdateRule(Formula.SGD, divisor, rate, decay)
    if isinstance(optimizer, Adam):
        # As in torch.optim.SparseAdam, the bias correction uses the update count of the table, not of the row.
        power1, power2 = optimizer.scalars_after(updates + 1)
        rate *= math.sqrt(1.0 - power2) / (1.0 - power1)
        keep1, keep2 = 1.0 - optimizer.beta1, 1.0 - optimizer.beta2
        return RowUpdateRule(Formula.ADAM, divisor, rate, decay, optimizer.epsilon, 0.0, keep1, keep2)
    formula = Formula.ROWWISE_ADAGRAD
    if isinstance(optimizer, Adagrad):
        formula, rate = Formula.ADAGRAD, rate / (1.0 + updates * optimizer.lr_decay)
    return RowUpdateRule(formula, divisor, rate, decay, optimizer.epsilon, optimizer.initial_accumulator_value)


def updated(rule: RowUpdateRule, values: Flat, gradients: Flat) -> Flat:
    """Return the stored rows after one update. `values` has the shape (n, width), and `gradients` has (n, dim)."""
    dim = gradients.shape[1]
    weights, state = np.ascontiguousarray(values[:, :dim]), values[:, dim:]
    with np.errstate(all="ignore"):
        divisor, rate, decay, epsilon, initial, first, second = np.array(rule[1:], FLOAT)
        if divisor != 1:
            gradients = gradients / divisor
        if decay != 0:
            gradients = gradients + weights * decay
        if rule.formula is Formula.SGD:
            columns = [weights - gradients * rate, state]
        elif rule.formula is Formula.ADAGRAD:
            squares = state + gradients * gradients
            columns = [weights - gradients / (np.sqrt(squares + initial) + epsilon) * rate, squares]
        elif rule.formula is Formula.ROWWISE_ADAGRAD:
            squares = state + _row_sums(gradients * gradients) / np.float32(dim)
            columns = [weights - gradients * (rate / (np.sqrt(squares + initial) + epsilon)), squares]
        elif rule.formula is Formula.ADAM:
            mean = state[:, :dim] + (gradients - state[:, :dim]) * first
            squares = state[:, dim:] + (gradients * gradients - state[:, dim:]) * second
            columns = [weights - mean / (np.sqrt(squares) + epsilon) * rate, mean, squares]
        else:
            squares = state[:, :dim] + gradients * gradients
            root, old_root, linear = np.sqrt(squares + initial), np.sqrt(state[:, :dim] + initial), state[:, dim:]
            if rule.formula is Formula.FTRL_ANY_RATE:
                # FTRL computes each weight from z (`linear`) and the learning rate. If the stored weight does not match
                # z at the current rate, the rate has changed, so z is recomputed from the weight. This is equivalent to
                # the paper's sigma = 1 / eta(t) - 1 / eta(t - 1), but does not require storing the old rate.
                scale = (epsilon + old_root) / rate + second
                moved = (weights != 0) & (linear != 0) & ((np.copysign(first, linear) - linear) / scale != weights)
                linear = np.where(moved, -(weights * scale + np.copysign(first, weights)), linear)
            linear = linear + (gradients - (root - old_root) / rate * weights)
            weights = (np.copysign(first, linear) - linear) / ((epsilon + root) / rate + second)
            weights[np.abs(linear) <= first] = 0.0
            columns = [weights, squares, linear]
        result = np.concatenate(columns, axis=1)
        canonicalise(result.reshape(-1))
    return result


def pretrained(optimizer: RowOptimizer, weights: Flat) -> Flat:
    """Return the rows to store for pretrained weights.

    FTRL computes the weights from its state, so its first update would discard the pretrained values. For FTRL, the
    rows therefore include a state that reproduces the weights.
    """
    if not isinstance(optimizer, Ftrl):
        return weights
    rate = optimizer.learning_rate if optimizer.learning_rate > _FTRL_RATE_MIN else 1.0
    scale = (optimizer.beta + math.sqrt(optimizer.initial_accumulator_value)) / rate + optimizer.l2
    linear = -(weights * scale + np.sign(weights) * optimizer.l1)
    return np.concatenate([weights, np.zeros_like(weights), linear], axis=1, dtype=FLOAT)


def retuned(was: RowOptimizer, now: RowOptimizer, values: Flat) -> Flat:
    """Return stored rows for other hyperparameters of the same optimizer. The optimizer's state stays the same.

    Only FTRL's weights change, because they are a function of its state, penalties and `beta`. If they were kept, the
    next update would take the difference for a change of the rate, and adjust the state until it cancels the change.
    """
    if not (isinstance(was, Ftrl) and isinstance(now, Ftrl)) or replace(now, learning_rate=was.learning_rate) == was:
        return values
    weights, squares, linear = np.split(values, 3, axis=1)
    rate = was.learning_rate if was.learning_rate > _FTRL_RATE_MIN else 1.0
    with np.errstate(all="ignore"):
        old, new = ((one.beta + np.sqrt(squares + one.initial_accumulator_value)) / rate + one.l2 for one in (was, now))
        # A weight that was computed at another learning rate keeps its own scale.
        shrunk = np.copysign(np.float32(was.l1), linear) - linear
        new = np.where((weights != 0) & (shrunk / old != weights), shrunk / weights + (new - old), new)
        changed = np.where(np.abs(linear) <= now.l1, 0, (np.copysign(np.float32(now.l1), linear) - linear) / new)
    # Without z, a row still has its initial or written weights.
    return np.concatenate(
        [np.where((linear == 0) | ~(new > 0), weights, changed), squares, linear], axis=1, dtype=FLOAT
    )


def _row_sums(squares: Flat) -> Flat:
    """Return the sum of each row, with the shape (n, 1).

    The order of additions is fixed. With `sum(axis=1)`, it would depend on the memory layout.
    """
    lanes = np.zeros((len(squares), _LANES), FLOAT)
    for start in range(0, squares.shape[1], _LANES):
        part = squares[:, start : start + _LANES]
        lanes[:, : part.shape[1]] += part
    while (half := lanes.shape[1] // 2) >= 1:
        lanes = lanes[:, :half] + lanes[:, half:]
    return lanes
