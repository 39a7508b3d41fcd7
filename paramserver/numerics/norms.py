"""The Euclidean norm of a gradient, bit-identical on every machine (S16 one-norm).

A leader computes the norm of each block, and a worker combines those of all blocks. Neither uses BLAS or a vectorized
reduction, whose order of additions depends on the processor.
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
"""As in `torch.nn.utils.clip_grad_norm_`."""
SKIPPED, NO_NORM = -1.0, -2.0
"""In place of a gradient's norm: the step is skipped; no norm was computed."""


def is_norm(value: float) -> bool:
    return 0 <= value < math.inf or value in (SKIPPED, NO_NORM)


def norm_of(values: Flat) -> float:
    """The norm of one block. It is finite if all values are."""
    with np.errstate(all="ignore"):
        total = _squares(values, np.float32)
        return math.sqrt(total if math.isfinite(total) else _squares(values, np.float64))


def _squares(values: Flat, dtype: Any) -> float:
    """The sum of squares, from elementwise operations in a fixed order."""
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


def combined(norms: Iterable[float]) -> float:
    """The norm of all blocks together. The sum is exact, so their order does not matter."""
    return math.sqrt(math.fsum(norm * norm for norm in norms))


def exact_sum(values: Iterable[float]) -> tuple[float, ...]:
    """A few numbers whose exact sum equals the exact sum of the finite `values`. Adding such terms with `math.fsum`
    gives the same bits however the values were divided among the callers."""
    rest, terms = list(values), []
    while term := math.fsum(rest):
        terms.append(term)
        rest.append(-term)
    return tuple(terms)


def clip_divisor(norm: float, max_norm: float) -> float:
    """What a gradient is divided by so that its norm is at most `max_norm`."""
    return max(1.0, (norm + _CLIP_EPSILON) / max_norm)
