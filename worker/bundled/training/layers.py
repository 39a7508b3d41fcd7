"""Implements dense layers, the cross-entropy loss and weight initialization, on NumPy or CuPy.

Results are deterministic and have the dtype of the operands, except that the loss is computed in at least float32.
Constants are Python scalars, because these do not promote float16 arrays to a wider type.
"""

from __future__ import annotations

from typing import Any, Protocol

import numpy as np
import numpy.typing as npt

Array = Any
"""A NumPy or CuPy array, depending on the module passed as `xp`."""


_WORD = (1 << 64) - 1


def he_uniform(domain: int, seed: int, layer: int, shape: tuple[int, ...], inputs: int) -> npt.NDArray[np.float32]:
    """Return initial weights that are uniform in ± sqrt(6 / inputs) (He et al. 2015).

    `inputs` is the layer's fan-in, and `domain` identifies the network. Each network and layer has its own stream of
    raw Philox words, which are the same in every NumPy release.
    """
    count = int(np.prod(shape))
    key = np.array([seed & _WORD, domain], dtype=np.uint64)
    # Philox increments the counter's first word. The layer goes into the second word, so no two streams overlap.
    counter = np.array([0, layer, 0, 0], dtype=np.uint64)
    raw = np.asarray(np.random.Philox(key=key, counter=counter).random_raw(count), dtype=np.uint64)
    uniform = (raw >> np.uint64(11)).astype(np.float64) * 2.0**-53
    limit = np.sqrt(6.0 / inputs)
    return ((2.0 * uniform - 1.0) * limit).astype(np.float32).reshape(shape)


class GradientSink(Protocol):
    """Receives each tensor's gradient as soon as it is computed. `paramserver.worker.api.link.Link` is an example."""

    def __setitem__(self, name: str, gradient: Array) -> None: ...


class NamedGradients(dict[str, Array]):
    """A dict of gradients by tensor name, which also forwards each assignment to `into` immediately."""

    def __init__(self, into: GradientSink | None = None) -> None:
        super().__init__()
        self._into = into

    def __setitem__(self, name: str, gradient: Array) -> None:
        super().__setitem__(name, gradient)
        if self._into is not None:
            self._into[name] = gradient


def product(xp: Any, left: Array, right: Array) -> Array:
    """Return the matrix product of `left` [m, k] and `right` [k, n].

    float16 operands are accumulated in float32 and rounded once. cuBLAS does that automatically. NumPy has no float16
    BLAS, so its operands are converted to float32.
    """
    if xp is np and left.dtype == np.float16:
        return (left.astype(np.float32) @ right.astype(np.float32)).astype(np.float16)
    return left @ right


def dense(xp: Any, inputs: Array, weight: Array, bias: Array) -> Array:
    """Return inputs [n, k] @ weight [k, m] + bias [m]."""
    return product(xp, inputs, weight) + bias


def rectified(xp: Any, values: Array) -> Array:
    return xp.maximum(values, 0.0)


def total(values: Array) -> Array:
    """Sum over all axes but the last. float16 values are accumulated in float32 and rounded once."""
    rows = values.reshape(-1, values.shape[-1])
    if rows.dtype == np.float16:
        return rows.sum(axis=0, dtype=np.float32).astype(np.float16)
    return rows.sum(axis=0)


def cross_entropy(xp: Any, logits: Array, labels: Array) -> tuple[Array, Array]:
    """Return each row's softmax cross-entropy [n] and its probabilities [n, classes].

    `logits` has the shape [n, classes], and `labels` holds n integers. float16 logits give float32 results.
    """
    if logits.dtype == np.float16:
        logits = logits.astype(np.float32)
    shifted = logits - logits.max(axis=1, keepdims=True)
    exponents = xp.exp(shifted)
    totals = exponents.sum(axis=1, keepdims=True)
    rows = xp.arange(logits.shape[0])
    return xp.log(totals[:, 0]) - shifted[rows, labels], exponents / totals


def mean_cross_entropy(xp: Any, logits: Array, labels: Array, scale: float = 1.0) -> tuple[Array, Array]:
    """Return the mean loss, and the gradient of `scale` times that loss with respect to the logits."""
    count = logits.shape[0]
    losses, upstream = cross_entropy(xp, logits, labels)
    upstream[xp.arange(count), labels] -= 1.0
    upstream *= scale / count
    return losses.mean(), upstream.astype(logits.dtype, copy=False)
