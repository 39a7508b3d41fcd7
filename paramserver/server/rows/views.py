"""A view: one part of a table at one step, for snapshots, checkpoints and readers, while training continues.

Pages list rows in the order of their hashes, so they are the same on every replica and a reader can resume on another.
A view needs up to 24 bytes per row and `frozen.MEMORY_BYTES`, plus a copy of the admission filter.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Self

import numpy as np

from paramserver.numerics.tables.keys import HASH, HASHES_END, Hashes, Positions, below, buckets_of, initial_rows
from paramserver.numerics.tables.pages import PAGE_BYTES, Page
from paramserver.numerics.tables.spec import COUNTERS_PER_BLOCK, TableSpec
from paramserver.numerics.types import Flat
from paramserver.server.rows.admission import first_block_from, start_of_block
from paramserver.server.rows.arrays import FREE, fingerprint_of
from paramserver.server.rows.frozen import FrozenRows
from paramserver.server.rows.state import StepGone, Undo, ViewLost

if TYPE_CHECKING:
    from paramserver.server.rows.store import RowStore

_SCAN_ROWS = 1 << 17
_ORDERS_KEPT = 4


class _Order:
    """The rows that were updated in step `since` or later, grouped by bucket. One bucket at a time is sorted."""

    def __init__(self, spec: TableSpec, frozen: FrozenRows, since: int) -> None:
        self.evicted: Hashes = np.empty(0, HASH)
        self._frozen = frozen
        self._runs: list[tuple[Positions, list[int]]] = []
        self._sorted: tuple[int, Hashes, Positions] | None = None
        for start in range(0, frozen.used, _SCAN_ROWS):
            hashes, steps = frozen.keys(slice(start, min(start + _SCAN_ROWS, frozen.used)))
            rows = np.flatnonzero(steps >= since)
            buckets = buckets_of(spec, hashes[rows])
            edges = np.bincount(buckets, minlength=spec.buckets).cumsum().tolist()
            self._runs.append(((rows[buckets.argsort(kind="stable")] + start).astype(np.int32), [0, *edges]))

    def bucket(self, bucket: int) -> tuple[Hashes, Positions]:
        known = self._sorted
        if known is None or known[0] != bucket:
            runs = (rows[edges[bucket] : edges[bucket + 1]] for rows, edges in self._runs)
            rows = np.concatenate([np.empty(0, np.int32), *runs])
            hashes, _ = self._frozen.keys(rows)
            order = hashes.argsort()
            known = self._sorted = bucket, hashes[order], rows[order]
        return known[1:]


class View:
    """Created by `RowStore.view`. Any thread may read it. Reads raise ViewLost once it is closed or lost."""

    def __init__(self, store: RowStore, spill: Path | None) -> None:
        self.spec, self.buckets, self.step = store.spec, store.buckets, store.step
        self.counters, self.fingerprint, self.previous = store.counters, store.fingerprint, store.previous
        self.evictions = tuple(store.evictions.entries)
        self.evictions_from = store.evictions.first_step
        self._store, self._counts_updates = store, store.counts_updates
        self._first_block, self._blocks = store.filter.first_block, store.filter.blocks.copy()
        self._frozen: FrozenRows | None = FrozenRows(store.arrays, spill)
        self._why_lost = "was closed"
        self._removed = [np.empty(0, np.int32)]
        """Row numbers that were evicted after this step, so that the index no longer finds them."""
        self._needed_from = 0
        self._orders: dict[int | None, _Order] = {}
        self._ordering = threading.Lock()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the view's memory and file. It may be called again."""
        with self._store.lock:
            if self in self._store.views:
                self._store.views.remove(self)
            frozen, self._frozen, self._orders = self._frozen, None, {}
        del frozen  # unmapping takes time, so it happens outside the lock

    def lose(self, why: str) -> None:
        """The rows are about to change without a copy, so all reads must fail."""
        self._frozen, self._why_lost = None, why

    def rewind(self, undo: Undo) -> None:
        """Turn a new view into one of the previous step."""
        self.step, self.counters, self.fingerprint, self.previous = self.step - 1, undo.counters, undo.fingerprint, None
        self.evictions = tuple(entry for entry in self.evictions if entry[0] < self.step)
        self._removed += undo.evicted
        for old in undo.rows:
            self._rows().put(old)
        if undo.blocks is not None:
            self._blocks[undo.blocks[0]] = undo.blocks[1]

    def keep(self, rows: Positions, *, removed: bool) -> None:
        """The store calls this, with its lock held, before it changes these rows. It never raises."""
        if (frozen := self._frozen) is None:
            return
        try:
            frozen.keep(rows, self._needed_from)
        except OSError as error:
            self.lose(f"could not write its temporary file: {error}")
            return
        if removed and not self._needed_from:
            rows = rows[rows < frozen.used]
            self._removed.append(rows[frozen.keys(rows)[1] != FREE])
            if len(self._removed) > 64:
                self._removed = [np.unique(np.concatenate(self._removed))]

    def lookup(self, hashes: Hashes) -> Flat:
        """The weights of these keys."""
        frozen, hashes = self._rows(), np.ascontiguousarray(hashes, HASH)
        with self._store.lock:
            rows, removed = self._store.arrays.index.find(hashes), np.concatenate(self._removed)
        if len(removed):
            gone = frozen.keys(removed)[0]
            order = gone.argsort()
            places = order[gone.searchsorted(hashes, sorter=order).clip(max=len(gone) - 1)]
            rows = np.where(gone[places] == hashes, removed[places], rows)
        found = np.flatnonzero((rows >= 0) & (rows < frozen.used))
        then, steps = frozen.keys(rows[found])
        found = found[(then == hashes[found]) & (steps != FREE)]
        weights = initial_rows(self.spec, hashes)
        weights[found] = frozen.values(rows[found])[:, : self.spec.dim]
        self._rows()
        return weights

    def page(self, start: int = 0, since: int | None = None, max_bytes: int = PAGE_BYTES, state: bool = True) -> Page:
        """The rows from the hash `start` on, in about `max_bytes`.

        With `since`, only the rows and evictions of that step and later ones; raises StepGone if the evictions are no
        longer known. Without `state`, only weights."""
        spec, frozen = self.spec, self._rows()
        order = self._order(frozen, since)
        start, end = max(start, spec.first_hash(self.buckets.start)), spec.first_hash(self.buckets.stop)
        stop, with_blocks = end, state and since is None and spec.counted
        if with_blocks or len(order.evicted):
            max_bytes //= 2
        first_block = first_block_from(spec, start) if with_blocks else self._first_block
        if with_blocks:
            stop = min(stop, start_of_block(spec, first_block + max(1, max_bytes // COUNTERS_PER_BLOCK)))
        evicted = order.evicted[below(order.evicted, start) :]
        if len(evicted) > (most := max(1, max_bytes // 8)):
            stop = min(stop, int(evicted[most]))
        columns = spec.width if state else spec.dim
        rows, stop = self._rows_between(order, start, stop, max(1, max_bytes // (16 + 4 * columns)))
        stop_block = first_block_from(spec, stop) if with_blocks else first_block
        page = Page(
            *frozen.keys(rows),
            np.ascontiguousarray(frozen.values(rows)[:, :columns]),
            evicted[: below(evicted, stop)],
            stop if stop < end else None,
            self.counters.updates,
            first_block,
            self._blocks[first_block - self._first_block : stop_block - self._first_block],
        )
        self._rows()  # if the view was lost meanwhile, the page may mix two steps
        return page

    def drain(self) -> Iterator[Page]:
        """All pages, for a view's only reader. Rows that have been read are no longer copied when they change."""
        start: int | None = 0
        while start is not None:
            page = self.page(start)
            start = page.next
            self._needed_from = start or HASHES_END - 1
            yield page

    def intact(self) -> bool:
        """Whether the rows in memory still match the fingerprint. It reads all of them."""
        frozen, total = self._rows(), 0
        size = max(1, PAGE_BYTES // (4 * self.spec.width))
        for start in range(0, frozen.used, size):
            rows = np.arange(start, min(start + size, frozen.used), dtype=np.int32)
            hashes, steps = frozen.keys(rows)
            stored = steps != FREE
            total += fingerprint_of(hashes[stored], steps[stored], frozen.values(rows[stored]))
        self._rows()
        return total % HASHES_END == self.fingerprint

    def _rows(self) -> FrozenRows:
        if (frozen := self._frozen) is None:
            raise ViewLost(f"the view of table {self.spec.name!r} at step {self.step} {self._why_lost}")
        return frozen

    def _order(self, frozen: FrozenRows, since: int | None) -> _Order:
        if since is not None and not self.evictions_from <= since <= self.step:
            known = f"the changes since steps {self.evictions_from} to {self.step}"
            raise StepGone(f"table {self.spec.name!r} has {known}, not since step {since}", self.step)
        with self._ordering:
            orders = self._orders
            if since not in orders:
                if len(orders) >= _ORDERS_KEPT:
                    del orders[next(iter(orders))]
                # A clock that counts updates has advanced by at most one per step, so no changed row is left out.
                behind = self.step - self.counters.updates if self._counts_updates else 0
                order = orders[since] = _Order(self.spec, frozen, max(0, (since or 0) - behind))
                recent = [hashes for step, hashes in self.evictions if since is not None and step >= since]
                if recent:
                    # A key that has a row again is among the changed rows.
                    stored = np.concatenate([order.bucket(bucket)[0] for bucket in self.buckets])
                    order.evicted = np.setdiff1d(np.concatenate(recent), stored)
            return orders[since]

    def _rows_between(self, order: _Order, start: int, stop: int, most: int) -> tuple[Positions, int]:
        """At most `most` rows with hashes from `start` and below `stop`, and the hash at which they end."""
        found = [np.empty(0, np.int32)]
        for bucket in range(start * self.spec.buckets >> 64, -(-stop * self.spec.buckets >> 64)):
            hashes, rows = order.bucket(bucket)
            first, last = below(hashes, start), below(hashes, stop)
            found.append(rows[first : min(last, first + most)])
            if last - first > most:
                return np.concatenate(found), int(hashes[first + most])
            most -= last - first
        return np.concatenate(found), stop
