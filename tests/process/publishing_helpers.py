"""Weights from which a reader can tell their version."""

from __future__ import annotations

import numpy as np

import paramserver

ELEMENTS = 300_000


def state(version: int) -> dict[str, np.ndarray]:
    """Return weights whose numeric tensors all encode the version."""
    return {
        "layers.0.weight": np.full((ELEMENTS // 100, 100), version, np.float32),
        "scale": np.float16(version % 1000),
        "quantized": np.full(7, version % 100, np.int8),
        "mask": np.array([[True, False]]),
    }


def check(weights: paramserver.Weights) -> None:
    for name, expected in state(weights.version).items():
        assert weights[name].dtype == expected.dtype
        np.testing.assert_array_equal(weights[name], expected)
