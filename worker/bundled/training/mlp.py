"""Implements a multi-layer perceptron with a hand-written backward pass, on NumPy or CuPy (the `xp` argument).

The network has ReLU layers and a softmax with cross-entropy loss. Results have the dtype of the inputs. The same call
gives bit-identical results on the same machine and library.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.worker.bundled.training.layers import (
    Array,
    GradientSink,
    NamedGradients,
    dense,
    he_uniform,
    mean_cross_entropy,
    product,
    rectified,
    total,
)

_INIT_DOMAIN = 0x6D6C_7069_6E69_74  # "mlpinit"


class Mlp:
    """A perceptron whose `sizes` list the units of each layer from inputs to classes, such as (64, 128, 64, 10).

    The tensors are `layer<i>.weight` [sizes[i], sizes[i+1]] and `layer<i>.bias` [sizes[i+1]].
    """

    def __init__(self, sizes: Sequence[int], xp: Any = np) -> None:
        self.sizes = tuple(sizes)
        self.layers = len(self.sizes) - 1
        self._xp = xp

    def shapes(self) -> dict[str, tuple[int, ...]]:
        shapes: dict[str, tuple[int, ...]] = {}
        for layer, (inputs, outputs) in enumerate(zip(self.sizes[:-1], self.sizes[1:], strict=True)):
            shapes[weight_name(layer)] = (inputs, outputs)
            shapes[bias_name(layer)] = (outputs,)
        return shapes

    def initial(self, seed: int) -> dict[str, npt.NDArray[np.float32]]:
        """Return the initial tensors as NumPy arrays, with He-uniform weights and zero biases."""
        values: dict[str, npt.NDArray[np.float32]] = {}
        for layer in range(self.layers):
            inputs, outputs = self.sizes[layer], self.sizes[layer + 1]
            values[weight_name(layer)] = he_uniform(_INIT_DOMAIN, seed, layer, (inputs, outputs), inputs)
            values[bias_name(layer)] = np.zeros(outputs, dtype=np.float32)
        return values

    def loss_and_gradient(
        self,
        weights: Mapping[str, Array],
        images: Array,
        labels: Array,
        scale: float = 1.0,
        into: GradientSink | None = None,
    ) -> tuple[Array, dict[str, Array]]:
        """Return the mean cross-entropy of the batch, and the gradient of `scale` times that loss for each tensor.

        `images` holds n images of sizes[0] values each, and `labels` holds n integers. Each tensor's gradient is also
        stored in `into` as soon as it is computed.
        """
        xp = self._xp
        inputs = self._inputs(weights, images)
        logits = self._affine(weights, self.layers - 1, inputs[-1])
        loss, upstream = mean_cross_entropy(xp, logits, labels, scale)
        gradient = NamedGradients(into)
        for layer in reversed(range(self.layers)):
            gradient[weight_name(layer)] = product(xp, inputs[layer].T, upstream)
            gradient[bias_name(layer)] = total(upstream)
            if layer > 0:
                # This layer's input comes from a ReLU, whose derivative is 0 exactly where its output is 0.
                upstream = product(xp, upstream, weights[weight_name(layer)].T) * (inputs[layer] > 0)
        return loss, gradient

    def logits(self, weights: Mapping[str, Array], images: Array) -> Array:
        """Return the logits [n, classes]."""
        return self._affine(weights, self.layers - 1, self._inputs(weights, images)[-1])

    def _inputs(self, weights: Mapping[str, Array], images: Array) -> list[Array]:
        """Run the forward pass, and return the input of each layer."""
        inputs = [images.reshape(images.shape[0], -1)]
        for layer in range(self.layers - 1):
            inputs.append(rectified(self._xp, self._affine(weights, layer, inputs[-1])))
        return inputs

    def _affine(self, weights: Mapping[str, Array], layer: int, inputs: Array) -> Array:
        return dense(self._xp, inputs, weights[weight_name(layer)], weights[bias_name(layer)])


def weight_name(layer: int) -> str:
    return f"layer{layer}.weight"


def bias_name(layer: int) -> str:
    return f"layer{layer}.bias"
