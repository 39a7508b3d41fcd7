"""Tests that the networks use only array functions that behave the same in NumPy and CuPy."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest

from paramserver.worker.bundled.training.evaluate import evaluate
from paramserver.worker.bundled.training.mixed import Mixed
from paramserver.worker.bundled.training.network import NETWORKS, NeuralNetwork, build

SHARED_FUNCTIONS = ("arange", "asarray", "ascontiguousarray", "exp", "isfinite", "log", "maximum", "ones", "zeros")
"""Functions with the same meaning in both libraries (see the comparison table at docs.cupy.dev)."""
ONLY_CUPY = {"asnumpy": np.asarray}


def namespace() -> SimpleNamespace:
    given = {name: getattr(np, name) for name in SHARED_FUNCTIONS}
    tricks = SimpleNamespace(as_strided=np.lib.stride_tricks.as_strided)
    return SimpleNamespace(**given, **ONLY_CUPY, lib=SimpleNamespace(stride_tricks=tricks))


@pytest.mark.parametrize("precision", ["fp32", "mixed"])
@pytest.mark.parametrize("name", NETWORKS)
def test_networks_use_only_functions_shared_by_numpy_and_cupy(name: str, precision: str) -> None:
    """With a restricted namespace, fp32 results are bit-identical to NumPy's, and mixed-precision losses are within
    1%.
    """
    images = np.random.default_rng(1).random((5, 8, 8), np.float32)
    labels = np.arange(5)
    results = []
    for xp in (np, namespace()):
        network: NeuralNetwork = build(name, (8, 8), 10, (16,), xp)
        if precision == "mixed":
            network = Mixed(network, xp)
        weights = network.initial(1)
        loss, gradient = network.loss_and_gradient(weights, images, labels)
        evaluation = evaluate(network, weights, images, labels, classes=10, xp=xp)
        results.append((loss, gradient, evaluation))
    (loss, gradient, evaluation), (other_loss, other, other_evaluation) = results
    if precision == "fp32":
        assert loss == other_loss
        assert all(array.tobytes() == other[key].tobytes() for key, array in gradient.items())
        assert evaluation == other_evaluation
    else:  # Each library has its own float16 matrix product.
        assert loss == pytest.approx(other_loss, rel=0.01)
        assert {key: array.dtype for key, array in other.items()} == dict.fromkeys(gradient, np.dtype(np.float32))
        assert other_evaluation.loss == pytest.approx(evaluation.loss, rel=0.01)
