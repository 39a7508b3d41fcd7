"""Computes the largest gradient that a rank may push, so that the optimizer does not overflow (S26 no-silent-overflow).

Workers and leaders check the same limit before a gradient is logged. Applying an update never depends on it, so old
logs replay unchanged. A limit is a power of two, so that rounding to a 16-bit codec cannot cross it.

Rejecting an update when it is applied would let one block reject a step that the others take. Saturating arithmetic
would change results, and would hide the bad input.
"""

from __future__ import annotations

import math

from paramserver.model.spec import ModelSpec, Reduction
from paramserver.numerics.codecs import Codec, first_beyond
from paramserver.numerics.tables.batches import RowGradients
from paramserver.numerics.tables.keys import unhashed
from paramserver.numerics.tables.optimizers import largest_row_gradient
from paramserver.numerics.tables.spec import TableSpec


def dense_limit(spec: ModelSpec, norm: float | None = None) -> float:
    """Return the largest magnitude in one rank's gradient of a tensor, or infinity if there is no limit.

    `norm` is the limit that clipping or `reject_norm` puts on the gradient's norm before the optimizer sees it.
    """
    return _per_rank(spec, min(one.largest_gradient() for one in spec.groups), norm)


def row_limit(spec: ModelSpec, table: TableSpec, norm: float | None = None) -> float:
    """Return the same limit as `dense_limit` for the summed gradient of a row."""
    return _per_rank(spec, largest_row_gradient(table.optimizer, table.dim), norm)


def first_invalid_row(batch: RowGradients, limit: float) -> tuple[int, float] | None:
    """Return the key and the value of the first gradient that is not finite or exceeds `limit`, or None."""
    flat = batch.gradients.reshape(-1)
    if not flat.size or (at := first_beyond(Codec.FP32, flat, largest=limit)) is None:
        return None
    row = at // batch.gradients.shape[1]
    return int(unhashed(batch.hashes[row : row + 1])[0]), float(flat[at])


def too_large(limit: float) -> str:
    """Return why a finite value above `limit` counts as not finite."""
    return f"above {limit:g}, so it would overflow the optimizer"


def _per_rank(spec: ModelSpec, largest: float, norm: float | None) -> float:
    if spec.reduction is Reduction.SUM and not spec.mode.asynchronous:
        largest /= spec.ranks
    if math.isinf(largest) or (norm is not None and norm <= largest):
        return math.inf
    return math.ldexp(0.5, math.frexp(largest)[1])
