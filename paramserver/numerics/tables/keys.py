"""Hashes the keys of an embedding table, and computes the initial value of each key's row.

The hash is a one-to-one function of the 64-bit key, so the hash is sent, sorted and stored instead of the key. The top
bits of the hash select the key's *bucket*, and each Raft group stores a range of buckets. A single sort by hash
therefore reveals repeated keys, and also orders the keys by bucket and by Raft group.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from typing import Any, TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.numerics import kernels
from paramserver.numerics.tables.spec import MEMBER_BITS, TableSpec
from paramserver.numerics.types import FLOAT, Flat

HASH = np.dtype("<u8")
HASHES_END = 1 << 64
GOLDEN = np.uint64(0x9E3779B97F4A7C15)
CHUNK_VALUES = 1 << 16
"""NumPy works on this many values at once, so that they stay in cache between operations."""
FEW_KEYS = 2048
"""Up to this many keys are sorted in one call of the C extension, which has the same limit."""

Hashes: TypeAlias = npt.NDArray[np.uint64]
Keys: TypeAlias = npt.NDArray[np.int64]
Positions: TypeAlias = npt.NDArray[np.int32]

_FIRST, _SECOND = 0xBF58476D1CE4E5B9, 0x94D049BB133111EB


def mixed(values: Hashes) -> Hashes:
    """Apply the finalizer (the mixing function) of SplitMix64 to each value."""
    result = values ^ (values >> np.uint64(30))
    result *= np.uint64(_FIRST)
    result ^= result >> np.uint64(27)
    result *= np.uint64(_SECOND)
    result ^= result >> np.uint64(31)
    return result


def hashed(keys: Keys) -> Hashes:
    """Return the hashes of integer keys as a flat array."""
    keys = np.ascontiguousarray(keys, np.int64)
    if kernels.native is None:
        return mixed(keys.reshape(-1).view(HASH))
    hashes = np.empty(keys.size, HASH)
    kernels.native.rows_hash(keys, hashes)
    return hashes


def unhashed(hashes: Hashes) -> Keys:
    """Return the keys that have these hashes. This is the inverse of `hashed`."""

    def unshifted(values: Hashes, by: int) -> Hashes:
        return values ^ (values >> np.uint64(by)) ^ (values >> np.uint64(2 * by))

    values = unshifted(hashes, 31) * np.uint64(pow(_SECOND, -1, HASHES_END))
    values = unshifted(values, 27) * np.uint64(pow(_FIRST, -1, HASHES_END))
    return unshifted(values, 30).view(np.int64)


def buckets_of(spec: TableSpec, hashes: Hashes) -> npt.NDArray[np.uint8]:
    """Return the bucket of each hash."""
    return (hashes >> np.uint64(56) >> np.uint64(9 - spec.buckets.bit_length())).astype(np.uint8)


def below(hashes: Hashes, limit: int) -> int:
    """Return how many of the sorted `hashes` are below `limit`, which may be 2**64."""
    return len(hashes) if limit >= HASHES_END else int(hashes.searchsorted(np.uint64(limit)))


def cut(spec: TableSpec, hashes: Hashes, buckets: range) -> slice:
    """Return the slice of the sorted `hashes` that belongs to these buckets."""
    if len(buckets) in (0, spec.buckets):
        return slice(0, len(hashes) if buckets else 0)
    return slice(below(hashes, spec.first_hash(buckets.start)), below(hashes, spec.first_hash(buckets.stop)))


def is_ascending(hashes: Hashes) -> bool:
    """Return whether the hashes are sorted and distinct."""
    if kernels.native is not None and hashes.flags.c_contiguous:
        return bool(kernels.native.rows_ascending(hashes))
    return bool((hashes[1:] > hashes[:-1]).all())


def check_hashes(spec: TableSpec, hashes: Hashes, buckets: range | None = None) -> None:
    """Raise ValueError unless the hashes are strictly ascending and belong to these buckets."""
    if not is_ascending(hashes):
        raise ValueError(f"table {spec.name!r}: the keys are repeated or not in the order of their hashes")
    if buckets is not None and len(hashes):
        if hashes.item(0) * spec.buckets >> 64 < buckets.start or hashes.item(-1) * spec.buckets >> 64 >= buckets.stop:
            raise ValueError(f"table {spec.name!r}: a key belongs to another group")


def as_items(rows: npt.NDArray[Any]) -> npt.NDArray[np.void]:
    """Return a one-dimensional view of a matrix in which each row is one opaque item.

    Indexed assignment to this view is much faster than indexed assignment to the rows of the matrix.
    """
    return rows.view(f"V{rows.shape[1] * rows.itemsize}")[:, 0]


def taken(source: Flat, rows: Positions, out: Flat | None = None) -> Flat:
    """Return `source[rows]` for a contiguous matrix."""
    out = np.empty((len(rows), source.shape[1]), FLOAT) if out is None else out
    if kernels.native is None:
        return source.take(rows, axis=0, out=out, mode="clip")  # the default mode copies twice
    kernels.native.rows_take(source.shape[1], source, rows, out)
    return out


def member_numbers(hashes: Hashes) -> Keys:
    """Return the member of a shared table to which each key belongs."""
    return unhashed(hashes) >> MEMBER_BITS


@lru_cache(maxsize=1024)
def initial_parameters(spec: TableSpec) -> npt.NDArray[np.void]:
    """Return the numbers from which each member's initial rows are computed, like `Start` in `kernels/rows.c`.

    `offset` is added to a stored key, and `salt` is mixed into its hash. `unit` scales a signed 24-bit integer.
    """
    found = [
        ((one.seed * _FIRST + _SECOND) % HASHES_END, one.origin - (at << MEMBER_BITS), one.init_scale * 2.0**-23)
        for at, one in enumerate(spec.members or (spec.member,))
    ]
    return np.array(found, np.dtype([("salt", HASH), ("offset", "<i8"), ("unit", FLOAT)], align=True))


def initial_rows(spec: TableSpec, hashes: Hashes) -> Flat:
    """Return the initial weights of keys that have no stored row.

    The weights are uniform in [-init_scale, init_scale), and depend only on the table's seed and the key.
    """
    starts = initial_parameters(spec)
    if spec.members:
        starts = starts[np.minimum(member_numbers(hashes).view(HASH), len(starts) - 1)]
        hashes = hashed(unhashed(hashes) + starts["offset"])
    rows, salted = np.empty((len(hashes), spec.dim), FLOAT), hashes ^ starts["salt"]
    pairs = np.arange(1, (spec.dim + 1) // 2 + 1, dtype=HASH) * GOLDEN
    size = max(1, CHUNK_VALUES // spec.dim)
    for start in range(0, len(hashes), size):
        rows[start : start + size] = (
            mixed(salted[start : start + size, None] + pairs).view(np.int32)[:, : spec.dim] >> 8
        )
    rows *= starts["unit"][:, None]
    np.copyto(rows, 0, where=starts["unit"][:, None] == 0)  # The product may be -0.0.
    return rows


@dataclass(frozen=True, slots=True)
class Distinct:
    """The distinct keys of an array of keys, like the result of `np.unique` with `return_inverse`."""

    hashes: Hashes
    """The hashes of the distinct keys, in ascending order."""
    inverse: Positions
    """For each key of the flattened input, its index in `hashes`."""

    def expand(self, rows: Flat) -> Flat:
        """Convert one row per distinct key to one row per input key."""
        return taken(np.ascontiguousarray(rows, FLOAT), self.inverse)


def distinct(keys: Keys) -> Distinct:
    """Find the distinct keys in an integer array of any shape."""
    if kernels.native is None:
        hashes, positions = np.unique(hashed(keys), return_inverse=True)
        return Distinct(hashes, positions.astype(np.int32))
    flat = np.ascontiguousarray(keys, np.int64).reshape(-1)
    inverse = np.empty(len(flat), np.int32)
    if len(flat) <= FEW_KEYS:
        hashes = np.empty(len(flat), HASH)
        return Distinct(hashes[: kernels.native.rows_sort_few(flat, hashes, inverse)], inverse)
    found = np.empty_like(flat)
    hashes = hashed(found[: kernels.native.rows_distinct(flat, found, inverse)])
    (hashes, order), places = _sorted(hashes), np.empty(len(hashes), np.int32)
    places[order] = np.arange(len(hashes), dtype=np.int32)
    return Distinct(hashes, places.take(inverse))


def _sorted(hashes: Hashes) -> tuple[Hashes, npt.NDArray[np.int64]]:
    """Return distinct hashes in ascending order, and their former positions."""
    # `sort` is several times faster than `argsort`, so replace the low bits of each hash with its position.
    low = np.uint64((1 << len(hashes).bit_length()) - 1)
    order = (np.sort(hashes & ~low | np.arange(len(hashes), dtype=HASH)) & low).view(np.int64)
    result = hashes.take(order)
    if (result[1:] < result[:-1]).any():  # Two hashes differ only in those bits.
        result = hashes.take(order := hashes.argsort())
    return result, order
