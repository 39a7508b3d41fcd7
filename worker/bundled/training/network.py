"""Defines the interface between the training loop and a network, and builds the bundled networks by name."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

from paramserver.worker.bundled.training.cnn import Cnn
from paramserver.worker.bundled.training.layers import Array, GradientSink
from paramserver.worker.bundled.training.mlp import Mlp

NETWORKS = ("mlp", "cnn")


class NeuralNetwork(Protocol):
    """A classifier for images [n, height, width] with integer labels [n]. Tensors are keyed by name."""

    def shapes(self) -> dict[str, tuple[int, ...]]: ...

    def initial(self, seed: int) -> dict[str, npt.NDArray[np.float32]]:
        """Return the initial tensors as NumPy arrays. They depend only on `seed`."""
        ...

    def loss_and_gradient(
        self,
        weights: Mapping[str, Array],
        images: Array,
        labels: Array,
        scale: float = 1.0,
        into: GradientSink | None = None,
    ) -> tuple[Array, dict[str, Array]]:
        """Return the unscaled mean loss, and the gradient of `scale` times that loss for each tensor.

        Each tensor's gradient is also stored in `into` as soon as it is final.
        """
        ...

    def logits(self, weights: Mapping[str, Array], images: Array) -> Array:
        """Return the logits [n, classes]."""
        ...


def build(name: str, image: tuple[int, int], classes: int, hidden: tuple[int, ...], xp: Any = np) -> NeuralNetwork:
    """Build a network. `hidden` applies only to "mlp". Raises ValueError for an unknown name or too small images."""
    if name == "mlp":
        return Mlp((image[0] * image[1], *hidden, classes), xp)
    if name == "cnn":
        return Cnn(image, classes, xp)
    raise ValueError(f"expected one of {', '.join(NETWORKS)}, got {name!r}")
