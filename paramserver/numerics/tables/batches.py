"""Sums and encodes the row gradients of an embedding table for one training step.

A *batch* holds one gradient per key, sorted by the hash of the key. All additions have a fixed order. Within a rank,
the gradients of a repeated key are added in their input order. The ranks are then added in the tree order of
`sum_tree.py` (S4 fixed-sum-tree).

The order for one key does not depend on the other keys, so splitting a batch does not change any result.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import Buffer
from paramserver.numerics import kernels
from paramserver.numerics.norms import norm_of
from paramserver.numerics.tables.keys import CHUNK_VALUES, HASH, Distinct, Hashes, as_items, buckets_of, check_hashes
from paramserver.numerics.tables.spec import ADMIT_AFTER_MAX, TableSpec
from paramserver.numerics.types import FLOAT, Flat


@dataclass(frozen=True, slots=True, eq=False)
class RowGradients:
    """A batch with one gradient per distinct key. The arrays are contiguous and never modified."""

    hashes: Hashes
    """The hashes of the keys, in ascending order."""
    gradients: Flat
    """The gradients, with the shape (keys, dim)."""
    counts: npt.NDArray[np.uint8] | None = None
    """How often each key occurred, capped at 255. None unless the table's `admit_after` is greater than 1."""

    def __len__(self) -> int:
        return len(self.hashes)

    def __getitem__(self, part: slice) -> RowGradients:
        return RowGradients(self.hashes[part], self.gradients[part], None if self.counts is None else self.counts[part])

    @property
    def nbytes(self) -> int:
        return self.hashes.nbytes + self.gradients.nbytes + (0 if self.counts is None else len(self.counts))

    @classmethod
    def empty(cls, spec: TableSpec) -> RowGradients:
        return cls(np.empty(0, HASH), np.empty((0, spec.dim), FLOAT), np.empty(0, np.uint8) if spec.counted else None)

    def buffers(self) -> list[memoryview]:
        """Return the encoded batch without copying.

        The buffers hold the hashes, the gradients and the counts, in that order.
        """
        arrays = (self.hashes, self.gradients, self.counts)
        return [array.ravel().data.cast("B") for array in arrays if array is not None]

    @classmethod
    def decode(cls, spec: TableSpec, buffer: Buffer, buckets: range | None = None) -> RowGradients:
        """Decode the output of `buffers` without copying.

        Raises ValueError if the data is malformed, or if a key belongs to none of `buckets`. A bucket is a range of key
        hashes.
        """
        if not (size := memoryview(buffer).nbytes):
            return cls.empty(spec)
        count = rows_in(spec, size)
        check_hashes(spec, hashes := np.ndarray((count,), HASH, buffer), buckets)
        counts = np.ndarray((count,), np.uint8, buffer, size - count) if spec.counted else None
        return cls(hashes, np.ndarray((count, spec.dim), FLOAT, buffer, 8 * count), counts)

    def pieces(self, max_bytes: int) -> list[RowGradients]:
        """Split the batch into consecutive pieces of at most `max_bytes`.

        A piece has at least one row, even if that exceeds the limit. An empty batch gives one empty piece.
        """
        if not len(self):
            return [self]
        size = max(1, max_bytes // (self.nbytes // len(self)))
        return [self[start : start + size] for start in range(0, len(self), size)]


class RowUpdate(NamedTuple):
    """A table's step: its batch in pieces, the number by which the gradients are divided, and its learning rate."""

    pieces: Sequence[RowGradients]
    divisor: float
    learning_rate: float


def row_bytes(spec: TableSpec) -> int:
    """Return the number of bytes per key in an encoded batch."""
    return 8 + 4 * spec.dim + spec.counted


def rows_in(spec: TableSpec, size: int) -> int:
    """Return the number of keys in an encoded batch of `size` bytes. Raises ValueError if no batch has that size."""
    count, rest = divmod(size, row_bytes(spec))
    if rest:
        raise ValueError(f"table {spec.name!r}: {size} bytes are not rows of {spec.dim} values with keys")
    return count


def joined(spec: TableSpec, pieces: Sequence[RowGradients]) -> RowGradients:
    """Concatenate consecutive pieces into one batch."""
    if len(pieces) <= 1:
        return pieces[0] if pieces else RowGradients.empty(spec)
    counts = [piece.counts for piece in pieces if piece.counts is not None]
    return RowGradients(
        np.concatenate([piece.hashes for piece in pieces]),
        np.concatenate([piece.gradients for piece in pieces]),
        np.concatenate(counts) if counts else None,
    )


def summed(spec: TableSpec, keys: Distinct, gradients: Flat) -> RowGradients:
    """Build a batch by adding the gradients of repeated keys in their input order.

    `gradients` has one row per input key, including the repeats.
    """
    gradients = np.ascontiguousarray(gradients, FLOAT).reshape(len(keys.inverse), spec.dim)
    counts = _saturated(np.bincount(keys.inverse)) if spec.counted else None
    return RowGradients(keys.hashes, sums_by_key(keys, gradients), counts)


def sums_by_key(keys: Distinct, gradients: Flat, zero: float = -0.0) -> Flat:
    """Return one sum per distinct key. `gradients` is a contiguous matrix with one row per input key."""
    dim = gradients.shape[1]
    sums = np.empty((len(keys.hashes), dim), FLOAT)
    sums.fill(zero)  # -0.0 + x is x, even for x = -0.0
    if kernels.native is not None:
        kernels.native.rows_add_at(dim, sums, keys.inverse, gradients)
        return sums
    columns, size = np.arange(dim), max(1, CHUNK_VALUES // dim)
    with np.errstate(all="ignore"):
        for start in range(0, len(gradients), size):
            # `add.at` is several times faster on flat arrays.
            targets = keys.inverse[start : start + size, None].astype(np.intp) * dim + columns
            np.add.at(sums.reshape(-1), targets.reshape(-1), gradients[start : start + size].reshape(-1))
    return sums


def merged(spec: TableSpec, by_rank: Sequence[RowGradients | None]) -> RowGradients:
    """Add the batches of all ranks. A rank is skipped for a key if its batch is None or lacks that key."""
    if len(by_rank) <= 1:
        return by_rank[0] if by_rank and by_rank[0] is not None else RowGradients.empty(spec)
    half = 1 << ((len(by_rank) - 1).bit_length() - 1)
    left, right = merged(spec, by_rank[:half]), merged(spec, by_rank[half:])
    if not len(left) or not len(right):
        return left if len(left) else right
    if kernels.native is not None:
        size = len(left) + len(right)
        counted = np.empty(size, np.uint8) if spec.counted else None
        out = RowGradients(np.empty(size, HASH), np.empty((size, spec.dim), FLOAT), counted)
        arrays = ((batch.hashes, batch.gradients, batch.counts) for batch in (left, right, out))
        return out[: kernels.native.rows_merge(spec.dim, *arrays)]
    both = joined(spec, (left, right))
    order = both.hashes.argsort(kind="stable")
    hashes = both.hashes[order]
    again = np.flatnonzero(hashes[1:] == hashes[:-1]) + 1
    first, second, kept = order[again - 1], order[again], np.delete(order, again)
    with np.errstate(all="ignore"):
        sums = both.gradients.take(first, axis=0) + both.gradients.take(second, axis=0)
    as_items(both.gradients)[first] = as_items(sums)
    counts = both.counts
    if counts is not None:
        counts[first] = _saturated(counts[first].astype(np.int64) + counts[second])
        counts = counts[kept]
    return RowGradients(both.hashes[kept], both.gradients.take(kept, axis=0), counts)


def _saturated(counts: npt.NDArray[np.int64]) -> npt.NDArray[np.uint8]:
    return np.minimum(counts, ADMIT_AFTER_MAX).astype(np.uint8)


def norms(spec: TableSpec, batch: RowGradients) -> list[float]:
    """Return the gradient norm of each bucket (range of hashes) that has keys in the batch.

    A bucket is never split between Raft groups. Combining these norms with `numerics.norms.combined` therefore gives
    the same result for any number of groups.
    """
    if not len(batch):
        return []
    buckets = buckets_of(spec, batch.hashes)
    edges = [0, *(np.flatnonzero(buckets[1:] != buckets[:-1]) + 1).tolist(), len(batch)]
    return [norm_of(batch.gradients[start:stop].reshape(-1)) for start, stop in pairwise(edges)]
