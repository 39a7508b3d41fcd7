"""The rows of one part of a table.

Invariants: a step is applied atomically and never fails for its content; a lookup changes nothing; results depend only
on the spec and the batches, not on the part's range, the pieces, row numbers or open views.

A store that is not *revised* follows the first rules for FTRL, admission and expiry, as older servers and logs need.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from paramserver.numerics.tables.batches import Batch
from paramserver.numerics.tables.keys import HASH, Hashes, Positions, buckets_of, check_hashes
from paramserver.numerics.tables.optimizers import rule_of
from paramserver.numerics.tables.pages import STEP, Page
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.rows.admission import AdmissionFilter
from paramserver.server.rows.arrays import FREE, RowArrays
from paramserver.server.rows.expiry import EvictionLog, Expiry
from paramserver.server.rows.state import Counters, OldRows, OldWeights, StepGone, Undo, ViewLost, digest_of
from paramserver.server.rows.views import View

__all__ = ["Counters", "RowStore", "StepGone", "View", "ViewLost"]


class RowStore:
    """Thread-safe. It reserves address space for a full part, and uses memory as rows arrive."""

    def __init__(self, spec: TableSpec, buckets: range, step: int = 0, *, revised: bool = True) -> None:
        capacity = spec.bucket_rows * len(buckets)
        self.spec = spec
        self.buckets = buckets
        self.revised = revised
        self.step = step
        """The next step to apply, which is the version of the rows."""
        self.counters = Counters()
        self.rejecting = False
        """Whether the last update dropped a key for lack of room. It is not replicated."""
        self.arrays = RowArrays(spec, capacity)
        self.filter = AdmissionFilter(spec, buckets)
        self.evictions = EvictionLog(capacity, step)
        self.previous: tuple[OldWeights, ...] | None = None
        """What the last step changed, or None before the first step."""
        self.lock = threading.Lock()
        self.views: list[View] = []
        self._undo: Undo | None = None
        self._previous_view: View | None = None
        self._expiry = Expiry(self.arrays)
        self._bucket_rows = np.zeros(spec.buckets, np.int64)

    @property
    def fingerprint(self) -> int:
        """A hash of all rows. Those of a table's parts add up, modulo 2**64, to a value independent of the parts."""
        return self.arrays.fingerprint

    @property
    def full(self) -> bool:
        """Whether some bucket admits no more rows."""
        return bool(self._bucket_rows.max() >= self.spec.bucket_rows)

    @property
    def turns_keys_away(self) -> bool:
        """Whether new keys lose their gradients. Expiry may have made a little room since the last one did."""
        return self.rejecting or (self.full and self.counters.rejected > 0)

    @property
    def counts_updates(self) -> bool:
        """Whether the clock of the rows counts updates instead of steps, so that a frozen table does not age."""
        return self.revised and bool(self.spec.expire_after_steps)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory in use, without open views."""
        arrays = self.arrays
        previous = sum(old.hashes.nbytes + old.weights.nbytes for old in self.previous or ())
        tables = arrays.index.cells.nbytes + self.filter.blocks.nbytes
        return arrays.used * (16 + 4 * self.spec.width) + tables + previous

    def digest(self) -> bytes:
        """A digest of the step, rows and counters, which is the same on all replicas. It takes constant time."""
        with self.lock:
            return digest_of(self.step, self.fingerprint, self.counters)

    def lookup(self, hashes: Hashes, step: int | None = None, out: Flat | None = None) -> tuple[int, Flat]:
        """The step that was read, and the weights of these keys. Raises StepGone unless `step` is None, the current
        step or the previous one."""
        hashes = np.ascontiguousarray(hashes, HASH)
        out = np.empty((len(hashes), self.spec.dim), FLOAT) if out is None else out
        with self.lock:
            step = self.step if step is None else step
            replaced = () if step == self.step else self.previous if step == self.step - 1 else None
            if replaced is None:
                raise StepGone(f"table {self.spec.name!r} is at step {self.step}, not at step {step}", self.step)
            self.arrays.gather(self.arrays.index.find(hashes), hashes, out)
        for old in replaced:
            places = old.hashes.searchsorted(hashes).clip(max=len(old.hashes) - 1)
            found = old.hashes[places] == hashes
            out[found] = old.weights[places[found]]
        return step, out

    def apply(self, pieces: Sequence[Batch], divisor: float = 1.0, learning_rate: float | None = None) -> None:
        """Apply one step, whose summed gradients are divided by `divisor`. Raises ValueError, before any change, if the
        keys of the pieces do not ascend or belong to another part."""
        hashes = np.concatenate([np.empty(0, HASH), *(piece.hashes for piece in pieces)])
        check_hashes(self.spec, hashes, self.buckets)
        before = np.empty((len(hashes), self.spec.width), FLOAT)
        with self.lock:
            undo = self._begin_step()
            rule = rule_of(self.spec.optimizer, self.counters.updates, divisor, learning_rate, revised=self.revised)
            now, rejected = self.counters.updates if self.counts_updates else self.step, self.counters.rejected
            rows = self.arrays.index.find(hashes)
            admitted = self._admitted(np.flatnonzero(rows < 0), hashes, pieces, undo)
            rows[admitted] = new = self.arrays.allocate(len(admitted))
            self._keep(rows)
            if len(new):
                self._insert(new, hashes[admitted], np.full(len(new), now, STEP), None)
            steps = self.arrays.steps.take(rows)
            steps[admitted] = FREE
            undo.rows.append(OldRows(rows, hashes, steps, before))
            start = 0
            for piece in pieces:
                part = slice(start, start := start + len(piece))
                self.arrays.update(rule, now, rows[part], hashes[part], piece.gradients, before[part])
            self._count(updates=1)
            self.rejecting = self.counters.rejected > rejected
            self._end_step(undo, now)

    def skip(self) -> None:
        """Advance by one step without an update."""
        with self.lock:
            self._end_step(self._begin_step(), None if self.counts_updates else self.step)

    def revise(self, spec: TableSpec) -> None:
        """Follow the revised rules from now on, with a spec whose `max_rows` may be higher. Growing copies all rows,
        and a larger admission filter starts empty."""
        with self.lock:
            before, self.spec, self.revised = self.spec, spec, True
            self._expiry.forget()
            if spec.bucket_rows != before.bucket_rows:
                self.arrays.reserve(spec.bucket_rows * len(self.buckets))
                self.evictions.reserve(spec.bucket_rows * len(self.buckets))
                self.rejecting = False
            if spec.bucket_blocks != before.bucket_blocks:
                self.filter = AdmissionFilter(spec, self.buckets)
                if self._undo is not None:
                    self._undo.blocks = None

    def view(self, spill: Path | None = None) -> View:
        """Freeze the current step. The caller must close the view. `spill` is a directory for a temporary file."""
        with self.lock:
            view = View(self, spill)
            self.views.append(view)
            return view

    def previous_view(self, step: int) -> View | None:
        """A view of the step before the current one, if that is `step`. The next step closes it. None if the store has
        applied no step since it was created or restored."""
        with self.lock:
            if step != self.step - 1 or self._undo is None:
                return None
            if self._previous_view is None:
                self._previous_view = View(self, None)
                self._previous_view.rewind(self._undo)
            return self._previous_view

    def load(self, page: Page) -> None:
        """Store the rows of a page, replacing any with the same keys. Raises ValueError, before any change, if they
        belong to another part or do not fit."""
        spec, name = self.spec, f"table {self.spec.name!r}"
        check_hashes(spec, page.hashes, self.buckets)
        if page.values.shape[1] not in (spec.dim, spec.width):
            raise ValueError(f"{name}: expected rows of {spec.dim} values, received {page.values.shape[1]}")
        first = page.first_block - self.filter.first_block
        if len(page.blocks) and not 0 <= first <= len(self.filter.blocks) - len(page.blocks):
            raise ValueError(f"{name}: the admission counts belong to another group")
        with self.lock:
            if len(page.steps) and not 0 <= page.steps.min() <= page.steps.max() <= self.step:
                raise ValueError(f"{name}: a row's last update is not between step 0 and step {self.step}")
            rows = self.arrays.index.find(page.hashes)
            if (self._bucket_rows + self._by_bucket(page.hashes[rows < 0])).max() > spec.bucket_rows:
                raise ValueError(f"{name}: the rows do not fit into max_rows={spec.max_rows}; use a larger max_rows")
            if len(old := rows[rows >= 0]):
                self._remove(old)
                self._count(admitted=-len(old))
            rows = self.arrays.allocate(len(rows))
            self._keep(rows)
            self._insert(rows, page.hashes, page.steps, np.ascontiguousarray(page.values))
            self.filter.blocks[first : first + len(page.blocks)] = page.blocks
            self.counters = replace(self.counters, updates=page.updates)
            self._expiry.forget()

    def _admitted(
        self, new: npt.NDArray[np.intp], hashes: Hashes, pieces: Sequence[Batch], undo: Undo
    ) -> npt.NDArray[np.intp]:
        """Of the positions of keys without a row, those that get one."""
        if self.spec.counted and len(new):
            counts = np.concatenate([piece.counts for piece in pieces if piece.counts is not None])
            passes, undo.blocks = self.filter.passes(hashes[new], counts[new], self.step, revised=self.revised)
            passed = new[passes]
            self._count(filtered=len(new) - len(passed))
            new = passed
        if len(new) + self._bucket_rows.max() > self.spec.bucket_rows:
            # In a bucket that fills up, the lowest hashes get the remaining rows.
            buckets = buckets_of(self.spec, hashes[new])
            earlier = np.arange(len(new)) - buckets.searchsorted(buckets)
            fitting = new[self._bucket_rows[buckets] + earlier < self.spec.bucket_rows]
            self._count(rejected=len(new) - len(fitting))
            new = fitting
        return new

    def _begin_step(self) -> Undo:
        if self._previous_view is not None:
            self._previous_view.lose("ended with the next step")
        self._previous_view, self._undo = None, Undo(self.counters, self.fingerprint)
        return self._undo

    def _end_step(self, undo: Undo, now: int | None) -> None:
        """`now`: the step by the clock of the rows, or None if that clock does not count it."""
        if self.spec.expire_after_steps and now is not None and len(rows := self._expiry.due(now)):
            rows = rows[self.arrays.hashes[rows].argsort()]
            evicted = OldRows(rows, self.arrays.hashes[rows], self.arrays.steps[rows], self.arrays.values[rows])
            self._remove(rows)
            self._count(evicted=len(rows))
            self.evictions.add(self.step, evicted.hashes)
            undo.rows.append(evicted)
            undo.evicted.append(rows)
        self.previous = tuple(
            OldWeights(old.hashes, old.values[:, : self.spec.dim]) for old in undo.rows if len(old.rows)
        )
        self.step += 1

    def _insert(self, rows: Positions, hashes: Hashes, steps: npt.NDArray[np.int64], values: Flat | None) -> None:
        self.arrays.insert(rows, hashes, steps, values)
        self._bucket_rows += self._by_bucket(hashes)
        self._count(rows=len(rows), admitted=len(rows))

    def _remove(self, rows: Positions) -> None:
        self._keep(rows, removed=True)
        self._bucket_rows -= self._by_bucket(self.arrays.hashes[rows])
        self.arrays.remove(rows)
        self._count(rows=-len(rows))

    def _keep(self, rows: Positions, *, removed: bool = False) -> None:
        for view in self.views:
            view.keep(rows, removed=removed)

    def _by_bucket(self, hashes: Hashes) -> npt.NDArray[np.intp]:
        return np.bincount(buckets_of(self.spec, hashes), minlength=self.spec.buckets)

    def _count(self, **changes: int) -> None:
        now = self.counters
        self.counters = replace(now, **{name: getattr(now, name) + change for name, change in changes.items()})
