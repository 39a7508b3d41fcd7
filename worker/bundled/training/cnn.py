"""Implements a convolutional network with a hand-written backward pass, on NumPy or CuPy (the `xp` argument).

The network has three stages of 3 x 3 convolution and 2 x 2 max pooling, two dense layers, and a softmax with
cross-entropy loss. The side of the image shrinks as follows (convolution -> pooling):

    28 x 28, valid padding:  26 -> 13,  11 -> 5,  3 -> 1
     8 x 8,  same padding:    8 -> 4,    4 -> 2,  2 -> 1

Results have the dtype of the inputs. The same call gives bit-identical results on the same machine and library.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import numpy as np
import numpy.typing as npt

from paramserver.worker.bundled.training.convolution import overlapped, pooled, unpooled, windows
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

SIDE = 3
"""The side length of the convolution kernels."""
FILTERS = (32, 64, 128)
UNITS = 128
"""The number of units in the hidden dense layer."""
Padding = Literal["valid", "same"]
_INIT_DOMAIN = 0x636E_6E69_6E69_74  # "cnninit"


@dataclass(frozen=True, slots=True)
class _Convolved:
    """The intermediate values of one convolution stage, saved for the backward pass.

    `shape` is the input's shape, and `rows` holds each 3 x 3 window of the input as one row. `values` is the result of
    the convolution, `largest` is the result of pooling, and `outputs` is the result after bias and ReLU.
    """

    shape: tuple[int, int, int, int]
    rows: Array
    values: Array
    largest: Array
    outputs: Array


class Cnn:
    """A convolutional network for single-channel images of size `image` (height, width).

    With "valid" padding each convolution shrinks the image by two pixels, and with "same" it keeps the size. The
    default is "valid" for images of at least 22 x 22. The constructor raises ValueError if the image is too small.

    The tensors are `conv<i>.weight` [3, 3, channels, filters[i]], `dense<i>.weight` [inputs, outputs], and their
    biases.
    """

    def __init__(
        self,
        image: tuple[int, int],
        classes: int,
        xp: Any = np,
        *,
        padding: Padding | None = None,
        filters: Sequence[int] = FILTERS,
        units: int = UNITS,
    ) -> None:
        self.image = image
        self._filters = tuple(filters)
        self._xp = xp
        valid = self._pooled_size(0)
        self.padding: Padding = padding or ("valid" if min(valid) >= 1 else "same")
        self._margin = SIDE // 2 if self.padding == "same" else 0
        height, width = self._pooled_size(self._margin)
        if min(height, width) < 1:
            raise ValueError(
                f"images of {image[0]} x {image[1]} are too small for {len(self._filters)} poolings "
                f"with padding {self.padding}; 8 x 8 is enough with padding same, 22 x 22 with valid"
            )
        self._sizes = (height * width * self._filters[-1], units, classes)

    def _pooled_size(self, margin: int) -> tuple[int, int]:
        height, width = self.image
        for _ in self._filters:
            height, width = ((size + 2 * margin - SIDE + 1) // 2 for size in (height, width))
        return height, width

    def shapes(self) -> dict[str, tuple[int, ...]]:
        shapes: dict[str, tuple[int, ...]] = {}
        for layer, (channels, filters) in enumerate(zip((1, *self._filters[:-1]), self._filters, strict=True)):
            shapes[f"conv{layer}.weight"] = (SIDE, SIDE, channels, filters)
            shapes[f"conv{layer}.bias"] = (filters,)
        for layer, (inputs, outputs) in enumerate(zip(self._sizes[:-1], self._sizes[1:], strict=True)):
            shapes[f"dense{layer}.weight"] = (inputs, outputs)
            shapes[f"dense{layer}.bias"] = (outputs,)
        return shapes

    def initial(self, seed: int) -> dict[str, npt.NDArray[np.float32]]:
        """Return the initial tensors as NumPy arrays, with He-uniform weights and zero biases."""
        values: dict[str, npt.NDArray[np.float32]] = {}
        for layer, (name, shape) in enumerate(self.shapes().items()):
            if name.endswith(".bias"):
                values[name] = np.zeros(shape, dtype=np.float32)
            else:
                values[name] = he_uniform(_INIT_DOMAIN, seed, layer, shape, int(np.prod(shape[:-1])))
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

        `images` has the shape [n, height, width], and `labels` holds n integers. Each tensor's gradient is also stored
        in `into` as soon as it is computed.
        """
        xp = self._xp
        tape = self._convolve(weights, images)
        flat = self._flat(tape[-1].outputs)
        hidden = rectified(xp, dense(xp, flat, weights["dense0.weight"], weights["dense0.bias"]))
        logits = dense(xp, hidden, weights["dense1.weight"], weights["dense1.bias"])
        loss, upstream = mean_cross_entropy(xp, logits, labels, scale)

        gradient = NamedGradients(into)
        for layer, inputs in ((1, hidden), (0, flat)):
            gradient[f"dense{layer}.weight"] = product(xp, inputs.T, upstream)
            gradient[f"dense{layer}.bias"] = total(upstream)
            # Both inputs come from a ReLU, whose derivative is 0 exactly where its output is 0.
            upstream = product(xp, upstream, weights[f"dense{layer}.weight"].T) * (inputs > 0)
        upstream = upstream.reshape(tape[-1].outputs.shape)
        for layer in reversed(range(len(tape))):
            upstream = self._convolution_gradient(weights, tape, layer, upstream, gradient)
        return loss, gradient

    def logits(self, weights: Mapping[str, Array], images: Array) -> Array:
        """Return the logits [n, classes]."""
        xp = self._xp
        flat = self._flat(self._convolve(weights, images)[-1].outputs)
        hidden = rectified(xp, dense(xp, flat, weights["dense0.weight"], weights["dense0.bias"]))
        return dense(xp, hidden, weights["dense1.weight"], weights["dense1.bias"])

    def _convolve(self, weights: Mapping[str, Array], images: Array) -> list[_Convolved]:
        xp = self._xp
        tape: list[_Convolved] = []
        inputs = images.reshape(images.shape[0], *self.image, 1)
        for layer, filters in enumerate(self._filters):
            rows = windows(xp, inputs, SIDE, self._margin)
            values = product(xp, rows, weights[f"conv{layer}.weight"].reshape(-1, filters))
            down, across = (size + 2 * self._margin - SIDE + 1 for size in inputs.shape[1:3])
            values = values.reshape(-1, down, across, filters)
            # Bias and ReLU do not change which value is the largest. Applying them after pooling gives bit-identical
            # results with a quarter of the work.
            largest = pooled(xp, values)
            outputs = rectified(xp, largest + weights[f"conv{layer}.bias"])
            tape.append(_Convolved(inputs.shape, rows, values, largest, outputs))
            inputs = outputs
        return tape

    def _convolution_gradient(
        self,
        weights: Mapping[str, Array],
        tape: Sequence[_Convolved],
        layer: int,
        upstream: Array,
        gradient: dict[str, Array],
    ) -> Array:
        """Store the gradients of one convolution stage in `gradient`, and return `upstream` for the stage below.

        `upstream` is the gradient with respect to the pooled values, with the ReLU's derivative already applied.
        """
        xp, made = self._xp, tape[layer]
        weight = weights[f"conv{layer}.weight"]
        filters = weight.shape[-1]
        gradient[f"conv{layer}.bias"] = total(upstream)
        by_value = unpooled(xp, upstream, made.values, made.largest).reshape(-1, filters)
        gradient[f"conv{layer}.weight"] = product(xp, made.rows.T, by_value).reshape(weight.shape)
        if layer == 0:
            return None
        by_row = product(xp, by_value, weight.reshape(-1, filters).T)
        below = overlapped(xp, by_row, made.shape, SIDE, self._margin)
        return below * (tape[layer - 1].outputs > 0)

    @staticmethod
    def _flat(outputs: Array) -> Array:
        return outputs.reshape(outputs.shape[0], -1)
