"""Implements mixed precision, which computes a network in float16 but keeps weights and gradients in float32.

The loss is scaled up so that small gradients do not underflow in float16, and the gradient is scaled down in float32.
Each step tries SCALES from the largest down until the gradient is finite. For example, an activation gradient of 100
overflows with the scale 4096, but fits with 512. No state is kept between steps, so a restarted worker computes a
bit-identical gradient.

The scales are powers of two, so they do not affect rounding unless a value overflows or underflows. A gradient that is
not finite even with the smallest scale is returned as it is, and the model's `non_finite` policy applies.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.worker.bundled.training.layers import Array, GradientSink, NamedGradients
from paramserver.worker.bundled.training.network import NeuralNetwork

SCALES = tuple(2.0**power for power in (12, 9, 6, 3, 0))


def _quiet() -> Any:
    """Suppress NumPy's overflow warnings, because the caller checks for overflow itself."""
    return np.errstate(over="ignore", invalid="ignore")


class Mixed:
    """Wraps a `NeuralNetwork` so that it computes in float16."""

    def __init__(self, inner: NeuralNetwork, xp: Any = np) -> None:
        self._inner = inner
        self._xp = xp

    def shapes(self) -> dict[str, tuple[int, ...]]:
        return self._inner.shapes()

    def initial(self, seed: int) -> dict[str, npt.NDArray[np.float32]]:
        return self._inner.initial(seed)

    def loss_and_gradient(
        self,
        weights: Mapping[str, Array],
        images: Array,
        labels: Array,
        scale: float = 1.0,
        into: GradientSink | None = None,
    ) -> tuple[Array, dict[str, Array]]:
        with _quiet():
            halves, images = self._halves(weights), images.astype(np.float16)
            for tried in SCALES:
                loss, scaled = self._inner.loss_and_gradient(halves, images, labels, tried)
                if self._finite(scaled):
                    break
        factor = scale / tried
        gradient = NamedGradients(into)
        for name, array in scaled.items():
            gradient[name] = array.astype(np.float32) * factor
        return loss, gradient

    def logits(self, weights: Mapping[str, Array], images: Array) -> Array:
        with _quiet():
            return self._inner.logits(self._halves(weights), images.astype(np.float16)).astype(np.float32)

    def _finite(self, gradient: Mapping[str, Array]) -> bool:
        """Return whether all values are finite. This synchronizes with the device only once for all tensors."""
        finite = self._xp.ones((), dtype=bool)
        for array in gradient.values():
            finite = finite & self._xp.isfinite(array).all()
        return bool(finite)

    @staticmethod
    def _halves(weights: Mapping[str, Array]) -> dict[str, Array]:
        return {name: array.astype(np.float16) for name, array in weights.items()}
