"""Holds the rows of an embedding table in arrays, and implements the loops that read and update them.

Each row has a checksum, which covers its key, the step of its last update, and its values. The "fingerprint" of a set
of rows is the sum of their checksums modulo 2**64. It does not depend on where the rows are stored, and the
fingerprints of all groups add up to the table's. A step adjusts the fingerprint only for the rows that it writes.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
import numpy.typing as npt

from paramserver.numerics import kernels
from paramserver.numerics.tables.keys import (
    CHUNK_VALUES,
    GOLDEN,
    HASH,
    HASHES_END,
    Hashes,
    Positions,
    as_items,
    initial_parameters,
    initial_rows,
    mixed,
    taken,
)
from paramserver.numerics.tables.optimizers import RowUpdateRule, updated
from paramserver.numerics.tables.pages import STEP
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.tables.store.index import Index
from paramserver.server.shard.tables.store.memory import reserved

FREE = -1
"""The value in `steps` that marks an unused row, after an eviction."""
READY_BYTES = 256 << 20
"""Up to this size, the rows that a collection's tables share get their pages at once, and not during the steps."""


@lru_cache(maxsize=64)
def _multipliers(width: int) -> npt.NDArray[np.uint32]:
    return mixed(np.arange(1, width + 1, dtype=HASH)).astype(np.uint32) | np.uint32(1)


def fingerprint_of(hashes: Hashes, steps: npt.NDArray[np.int64], values: Flat) -> int:
    """Return the fingerprint of these rows."""
    multipliers = _multipliers(values.shape[1])
    if kernels.native is not None:
        return int(kernels.native.rows_fingerprint(multipliers, hashes, steps, values))
    sums = np.einsum("ij,j->i", values.view(np.uint32), multipliers.astype(HASH), dtype=HASH)
    return int(mixed((sums + steps.view(HASH) * GOLDEN) ^ hashes).sum())


class RowArrays:
    """The rows, indexed by row number. This class is not thread-safe."""

    def __init__(self, spec: TableSpec, capacity: int) -> None:
        self.spec = spec
        self.used = 0
        """The lowest row number that has never been used."""
        self.fingerprint = 0
        self._free_count = 0
        self.reserve(capacity)

    def reserve(self, capacity: int) -> None:
        """Move the rows to arrays of this capacity. Each array is complete before a reader can see it."""
        spec, used, index = self.spec, self.used, Index(capacity)
        steps, values = reserved((len(index.hashes),), STEP), reserved((len(index.hashes), spec.width), FLOAT)
        free = reserved((capacity,), np.int32)
        if spec.shared:
            ready = slice(used, READY_BYTES // values[0].nbytes)
            index.hashes[ready], steps[ready], values[ready] = 0, 0, 0
        if used:
            index.hashes[:used], steps[:used], values[:used] = self.hashes[:used], self.steps[:used], self.values[:used]
            free[: self._free_count] = self._free[: self._free_count]
            index.add(np.flatnonzero(steps[:used] != FREE).astype(np.int32))
        self.index = index
        self.hashes: Hashes = index.hashes
        self.steps: npt.NDArray[np.int64] = steps
        """The time of each row's last update, in steps or in updates (see `RowStore.counts_updates`)."""
        self.values: Flat = values
        self._free: Positions = free
        self._native = (
            values,
            steps,
            index.hashes,
            _multipliers(spec.width),
            spec.dim,
            initial_parameters(spec).tobytes(),
        )

    def __len__(self) -> int:
        return self.used - self._free_count

    def allocate(self, count: int) -> Positions:
        """Return `count` unused row numbers for `insert`."""
        reused = min(count, self._free_count)
        self._free_count -= reused
        fresh = np.arange(self.used, self.used + count - reused, dtype=np.int32)
        self.used += len(fresh)
        return np.concatenate([self._free[self._free_count : self._free_count + reused], fresh])

    def insert(self, rows: Positions, hashes: Hashes, steps: npt.NDArray[np.int64], values: Flat | None) -> None:
        """Store new rows. Without `values` they get their initial weights. Missing optimizer state is zero."""
        if kernels.native is not None:
            columns = self.spec.dim if values is None else values.shape[1]
            self._account(kernels.native.rows_insert(self._native, rows, hashes, steps, values, columns))
            self.index.add(rows)
            return
        if values is None:
            values = initial_rows(self.spec, hashes)
        if values.shape[1] < self.spec.width:
            values = np.concatenate([values, np.zeros((len(rows), self.spec.width - self.spec.dim), FLOAT)], axis=1)
        self.hashes[rows], self.steps[rows] = hashes, steps
        as_items(self.values)[rows] = as_items(values)
        self.index.add(rows)
        self._account(fingerprint_of(hashes, steps, values))

    def remove(self, rows: Positions) -> None:
        self._account(-fingerprint_of(self.hashes.take(rows), self.steps.take(rows), self.values.take(rows, axis=0)))
        self.index.remove(rows)
        self.steps[rows] = FREE
        self._free[self._free_count : self._free_count + len(rows)] = rows
        self._free_count += len(rows)

    def gather(self, rows: Positions, hashes: Hashes, out: Flat) -> None:
        """Write the weights of these rows to `out`. A key with row number -1 gets its initial weights."""
        if kernels.native is not None:
            kernels.native.rows_gather(self._native, rows, hashes, out)
            return
        missing = np.flatnonzero(rows < 0)
        as_items(out)[:] = as_items(self.values[:, : self.spec.dim])[np.maximum(rows, 0)]
        as_items(out)[missing] = as_items(initial_rows(self.spec, hashes[missing]))

    def update(
        self, rule: RowUpdateRule, step: int, rows: Positions, hashes: Hashes, gradients: Flat, before: Flat
    ) -> None:
        """Update distinct rows, and write their old values to `before`.

        A key with row number -1 is not updated, and `before` gets only its initial weights.
        """
        if kernels.native is not None:
            self._account(kernels.native.rows_update(self._native, rule, step, rows, hashes, gradients, before))
            return
        taken(self.values, rows, before)
        if len(rows) and rows.min() < 0:
            stored = rows >= 0
            before[~stored, : self.spec.dim] = initial_rows(self.spec, hashes[~stored])
            rows, hashes, gradients = rows[stored], hashes[stored], gradients[stored]
        size = max(1, CHUNK_VALUES // self.spec.width)
        for start in range(0, len(rows), size):
            part = slice(start, start + size)
            old = self.values.take(rows[part], axis=0)
            new = updated(rule, old, gradients[part])
            self._account(-fingerprint_of(hashes[part], self.steps.take(rows[part]), old))
            self._account(fingerprint_of(hashes[part], np.full(len(new), step, STEP), new))
            as_items(self.values)[rows[part]] = as_items(new)
        self.steps[rows] = step

    def _account(self, change: int) -> None:
        self.fingerprint = (self.fingerprint + change) % HASHES_END
