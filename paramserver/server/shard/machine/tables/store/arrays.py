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
from paramserver.numerics.codecs import finite
from paramserver.numerics.tables.keys import (
    CHUNK_VALUES,
    GOLDEN,
    HASH,
    HASHES_END,
    Hashes,
    Positions,
    as_items,
    buckets_of,
    initial_parameters,
    initial_rows,
    member_numbers,
    mixed,
    taken,
)
from paramserver.numerics.tables.optimizers import RowUpdateRule, updated
from paramserver.numerics.tables.pages import STEP
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.machine.tables.store.index import Index
from paramserver.server.shard.machine.tables.store.memory import reserved
from paramserver.server.shard.machine.tables.store.overflowed import OverflowedRows
from paramserver.server.shard.machine.tables.store.state import OldRows

FREE = -1
"""The value in `steps` that marks a row without values: after an eviction, or between `place` and `update`."""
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
        self.bucket_rows = np.zeros(spec.buckets, np.int64)
        self.member_rows = np.zeros(len(spec.members), np.int64)
        self.overflowed = OverflowedRows()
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

    def place(self, hashes: Hashes, allowed: npt.NDArray[np.bool_] | None, limit: int) -> tuple[Positions, int]:
        """Find the rows of ascending hashes, and assign rows to the `allowed` new keys, which `update` must then fill.

        If a bucket would exceed `limit` rows, the keys with the lowest hashes get the remaining rows. Return each key's
        row number or -1, and the number of keys that found no room.
        """
        if kernels.native is not None:
            rows = np.empty(len(hashes), np.int32)
            arrays = self.index.cells, self.hashes, self.steps, self._free, self.bucket_rows, self.member_rows
            found = kernels.native.rows_place(*arrays, limit, self.used, self._free_count, hashes, allowed, rows)
            self.used, self._free_count, rejected = found
            return rows, rejected
        rows = self.index.find(hashes)
        new = np.flatnonzero(rows < 0 if allowed is None else (rows < 0) & allowed)
        buckets = buckets_of(self.spec, hashes[new])
        fitting = new[self.bucket_rows[buckets] + np.arange(len(new)) - buckets.searchsorted(buckets) < limit]
        rows[fitting] = fresh = self.allocate(len(fitting))
        self.hashes[fresh], self.steps[fresh] = hashes[fitting], FREE
        self.index.add(fresh)
        self._tally(hashes[fitting], 1)
        return rows, len(new) - len(fitting)

    def insert(self, rows: Positions, hashes: Hashes, steps: npt.NDArray[np.int64], values: Flat) -> None:
        """Store new rows. Missing optimizer state is zero."""
        self._tally(hashes, 1)
        if values.size and not finite(values.reshape(-1)):
            self.overflowed.observe(rows, hashes, values)
        if kernels.native is not None:
            self._account(kernels.native.rows_insert(self._native, rows, hashes, steps, values, values.shape[1]))
            self.index.add(rows)
            return
        if values.shape[1] < self.spec.width:
            values = np.concatenate([values, np.zeros((len(rows), self.spec.width - self.spec.dim), FLOAT)], axis=1)
        self.hashes[rows], self.steps[rows] = hashes, steps
        as_items(self.values)[rows] = as_items(values)
        self.index.add(rows)
        self._account(fingerprint_of(hashes, steps, values))

    def remove(self, rows: Positions) -> None:
        self._account(-fingerprint_of(self.hashes.take(rows), self.steps.take(rows), self.values.take(rows, axis=0)))
        self._tally(self.hashes.take(rows), -1)
        self.index.remove(rows)
        self.overflowed.forget(rows)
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

    def gather_between(self, first: int, last: int, hashes: Hashes, out: Flat) -> int:
        """Write the weights of the hashes from `first` to `last` to their places in `out`, and return their number."""
        if kernels.native is not None:
            return int(kernels.native.rows_lookup(self.index.cells, self._native, first, last, hashes, out))
        places = np.flatnonzero((hashes >= np.uint64(first)) & (hashes <= np.uint64(last)))
        own, rows = hashes[places], np.empty((len(places), self.spec.dim), FLOAT)
        self.gather(self.index.find(own), own, rows)
        out.reshape(-1, self.spec.dim)[places] = rows
        return len(places)

    def update(self, rule: RowUpdateRule, step: int, gradients: Flat, old: OldRows) -> None:
        """Update the distinct rows `old.rows`, and write their old steps and values to `old`.

        A `FREE` row starts from its initial weights. A key with row number -1 is not updated. For both, `old` gets the
        step `FREE` and the initial row.
        """
        rows, hashes, steps, before = old
        if kernels.native is not None:
            change, sound = kernels.native.rows_update(self._native, rule, step, rows, hashes, gradients, before, steps)
            self._account(change)
            if not sound:
                self.overflowed.observe(rows[rows >= 0], hashes[rows >= 0], self.values.take(rows[rows >= 0], axis=0))
            return
        steps[:] = np.where(rows < 0, FREE, self.steps.take(rows))
        taken(self.values, rows, before)
        new = np.flatnonzero(steps == FREE)
        before[new, : self.spec.dim], before[new, self.spec.dim :] = initial_rows(self.spec, hashes[new]), 0
        stored, size = np.flatnonzero(rows >= 0), max(1, CHUNK_VALUES // self.spec.width)
        for start in range(0, len(stored), size):
            part = stored[start : start + size]
            values, known = updated(rule, before.take(part, 0), gradients.take(part, 0)), part[steps[part] != FREE]
            self._account(-fingerprint_of(hashes[known], steps[known], before.take(known, 0)))
            self._account(fingerprint_of(hashes[part], np.full(len(part), step, STEP), values))
            as_items(self.values)[rows[part]], self.steps[rows[part]] = as_items(values), step
            if not finite(values.reshape(-1)):
                self.overflowed.observe(rows[part], hashes[part], values)

    def by_bucket(self, hashes: Hashes) -> npt.NDArray[np.intp]:
        """Return the number of these keys in each bucket."""
        return np.bincount(buckets_of(self.spec, hashes), minlength=self.spec.buckets)

    def _tally(self, hashes: Hashes, sign: int) -> None:
        self.bucket_rows += sign * self.by_bucket(hashes)
        if (count := len(self.member_rows)) > 1:
            self.member_rows += sign * np.bincount(member_numbers(hashes).clip(0, count - 1), minlength=count)

    def _account(self, change: int) -> None:
        self.fingerprint = (self.fingerprint + change) % HASHES_END
