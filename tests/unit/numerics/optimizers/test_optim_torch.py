"""The optimizers match values recorded from PyTorch 2.13.0 (`torch_values.py`) within a relative tolerance of 1e-5."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from paramserver.numerics.optimizers import OptimizerSpec, adagrad, adam, adamw, momentum, rmsprop, sgd
from paramserver.numerics.optimizers.interface import Update
from tests.unit.numerics.optimizers.torch_values import CASES, ELEMENTS, STEPS, inputs

VALUES = Path(__file__).with_name("torch_values.npz")


def optimizer_for(name: str) -> OptimizerSpec:
    numbers = {key: float(value) for key, value in CASES[name].items() if not isinstance(value, bool)}
    rate, decay = numbers["lr"], numbers.get("weight_decay", 0.0)
    if name.startswith(("adagrad", "rmsprop")):
        options = {"epsilon" if key == "eps" else key: value for key, value in numbers.items() if key != "lr"}
        return adagrad(rate, **options) if name.startswith("adagrad") else rmsprop(rate, **options)
    if name.startswith("adam"):
        return (adamw if name.startswith("adamw") else adam)(
            rate,
            beta1=numbers.get("beta1", 0.9),
            beta2=numbers.get("beta2", 0.999),
            epsilon=numbers.get("eps", 1e-8),
            weight_decay=decay,
        )
    if "momentum" in numbers:
        nesterov = bool(CASES[name].get("nesterov", False))
        return momentum(rate, numbers["momentum"], nesterov=nesterov, weight_decay=decay)
    return sgd(rate, weight_decay=decay)


def run(name: str, count: int) -> np.ndarray:
    """Weights after every step; the gradient comes as the sum over `count` equal contributions."""
    weights, gradients = inputs()
    optimizer, history = optimizer_for(name), []
    slots, scalars = optimizer.first_state(ELEMENTS)
    for gradient in gradients:
        out = np.empty(ELEMENTS, np.float32)
        scalars = optimizer.update(
            Update(
                weights=weights,
                gradient=gradient * np.float32(count),
                count=count,
                slots=slots,
                scalars=scalars,
                out=out,
                slots_out=slots,
            )
        )
        weights = out
        history.append(out)
    return np.stack(history)


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("name", CASES)
def test_optimizer_matches_recorded_pytorch_weights(name: str, count: int) -> None:
    with np.load(VALUES) as values:
        kept, expected = values["kept"], values[name]
    assert kept[-1] == STEPS - 1
    # The absolute tolerance covers weights that pass close to zero, where cancellation leaves fewer than five digits.
    np.testing.assert_allclose(run(name, count)[kept], expected, rtol=1e-5, atol=1e-6)
