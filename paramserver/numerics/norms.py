"""Computes the Euclidean norm of a gradient, with bit-identical results on every machine (S16 one-norm).

A gradient is divided into blocks. The server that sums a block computes its norm, and each worker combines the norms of
all blocks. This module avoids BLAS and vectorized reductions, because their order of additions depends on the
processor.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any

import numpy as np

from paramserver.numerics import kernels
from paramserver.numerics.types import Flat

_LANES = 1024
_ROWS = 64
_CLIP_EPSILON = 1e-6
"""The value that `torch.nn.utils.clip_grad_norm_` adds to the norm."""
SKIPPED, NO_NORM = -1.0, -2.0
"""Special values that are used instead of a norm. SKIPPED marks a skipped step, and NO_NORM a step without a norm."""


def is_norm(value: float) -> bool:
    return 0 <= value < math.inf or value in (SKIPPED, NO_NORM)


def norm_of(values: Flat) -> float:
    """Return the norm of one block. The norm is finite if all values are finite."""
    with np.errstate(all="ignore"):
        total = _squares(values, np.float32)
        return math.sqrt(total if math.isfinite(total) else _squares(values, np.float64))


def _squares(values: Flat, dtype: Any) -> float:
    """Return the sum of squares, using only elementwise operations in a fixed order.

    Each chunk of 64 x 1,024 squares is reduced to 1,024 sums by repeatedly adding its second half to its first half.
    These sums are accumulated in 1,024 float64 `lanes`, which `math.fsum` adds at the end.
    """
    lanes = np.zeros(_LANES, np.float64)
    if kernels.native is not None and dtype is np.float32:
        kernels.native.squares(np.ascontiguousarray(values, dtype), lanes)
        return math.fsum(lanes.tolist())
    scratch = np.empty(_ROWS * _LANES, dtype)
    for start in range(0, values.size, scratch.size):
        part = values[start : start + scratch.size]
        size = max(_LANES, 1 << (part.size - 1).bit_length())
        np.multiply(part, part, out=scratch[: part.size], dtype=dtype)
        scratch[part.size : size] = 0
        while size > _LANES:
            size //= 2
            np.add(scratch[:size], scratch[size : 2 * size], out=scratch[:size])
        lanes += scratch[:_LANES]
    return math.fsum(lanes.tolist())


def exact_sum(values: Iterable[float]) -> tuple[float, ...]:
    """Return a few floats whose exact sum equals the exact sum of `values`, which must be finite.

    Several callers can each compress their share of a list in this way. `math.fsum` over all their results is then
    bit-identical, no matter how the list was divided. For example, [1e16, 0.5, 0.5] gives (1e16, 1.0), whereas a single
    float would lose the 1.0.
    """
    rest, terms = list(values), []
    while term := math.fsum(rest):
        terms.append(term)
        rest.append(-term)
    return tuple(terms)


def clip_divisor(norm: float, max_norm: float) -> float:
    """Return the divisor that clips a gradient with this norm to `max_norm`."""
    return max(1.0, (norm + _CLIP_EPSILON) / max_norm)
