"""Computes the row gradients that each simulated rank pushes, and the rows that the servers must then hold.

A rank's gradients depend on the seed, the step and the rows at that step.

A *part* is the share of the embedding tables that one data group stores. This module keeps a reference copy of each
part. When any replica first applies a step to a part, the same step is applied to the reference copy. The replica's
update names the ranks whose gradients are included.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from paramserver.consensus.simulation.errors import Violated
from paramserver.lab.simulation.reference import Array
from paramserver.lab.simulation.table_reference import Given, ReferenceTable
from paramserver.numerics.norms import norm_of
from paramserver.numerics.optimizers import adagrad, adam, sgd
from paramserver.numerics.tables.keys import Hashes, Keys, cut, distinct
from paramserver.numerics.tables.optimizers import RowOptimizer, ftrl, rowwise_adagrad
from paramserver.numerics.tables.spec import DROP, TableSpec
from paramserver.server.shard.machine.tables.shard import TableShard

KEYS: Keys = np.array([*range(-60, 60), -(2**63), 2**63 - 1])
HASHES = distinct(KEYS).hashes
"""The hashes of all keys that a run uses."""


def draw_tables(source: random.Random) -> tuple[TableSpec, ...]:
    """Return two random tables. The wide table's updates span several log entries. It may be too small, and must then
    grow. The narrow table admits a key only on its second occurrence, and drops the keys that do not fit.
    """
    optimizers: list[RowOptimizer] = [sgd(0.1), adagrad(0.1), adam(0.01), rowwise_adagrad(0.1), ftrl(0.5, l1=0.01)]
    wide = TableSpec(
        source.choice((16, 48, 160)),
        source.choice(optimizers),
        max_rows=1000,
        expire_after_steps=source.choice((0, 2, 5)),
        buckets=source.choice((2, 8, 8)),
    )
    narrow = TableSpec(
        3, source.choice(optimizers), 20, admit_after=2, expire_after_steps=4, buckets=source.choice((1, 2))
    )
    wide = replace(wide, max_rows=source.choice((1000, 1000, 120 // wide.buckets)))
    return wide.named("wide"), replace(narrow, when_full=DROP).named("narrow")


class TableRun:
    def __init__(self, seed: int, tables: Sequence[TableSpec], parts: int, counts: Counter[str]) -> None:
        self.tables = tables
        self._seed = seed
        self._parts = [[ReferenceTable(table, table.part(part, parts)) for table in tables] for part in range(parts)]
        for references in self._parts:
            for reference in references:
                reference.counts = counts
        self._given: dict[tuple[int, int], list[Given]] = {}
        self._expected: dict[tuple[int, int, int], Array] = {}

    def version_of(self, part: int) -> int:
        return len(self._parts[part][0].versions) - 1

    def given(self, rank: int, step: int) -> list[Given]:
        """Return the rank's gradients for each table. Occasionally a rank has no gradient or no keys for a table."""
        if (rank, step) not in self._given:
            source = np.random.default_rng((self._seed, 11, rank, step))
            self._given[rank, step] = [self._draw(source, position, step) for position in range(len(self.tables))]
        return self._given[rank, step]

    def _draw(self, source: np.random.Generator, position: int, step: int) -> Given:
        if source.random() < 0.1:
            return None
        keys = source.choice(KEYS, source.choice((0, 5, 40, 40, 150)))
        found = distinct(keys)
        rows = found.expand(self.rows(position, found.hashes, step))
        return keys, rows + source.standard_normal(rows.shape, np.float32)

    def rows(self, position: int, hashes: Hashes, version: int) -> Array:
        """Return the rows of table `position` for ascending `hashes`. Every part that holds any of these rows must have
        reached `version`.
        """
        found = [np.empty((0, self.tables[position].dim), np.float32)]
        for part, references in sorted(enumerate(self._parts), key=lambda one: one[1][position].buckets.start):
            reference = references[position]
            if len(share := hashes[cut(reference.spec, hashes, reference.buckets)]):
                if version > self.version_of(part):
                    raise Violated(f"version {version} of part {part} was seen before any replica had it")
                if (part, position, version) not in self._expected:
                    self._expected[part, position, version] = reference.rows(HASHES, version)
                found.append(self._expected[part, position, version][HASHES.searchsorted(share)])
        return np.concatenate(found)

    def squares(self, step: int, ranks: Sequence[int]) -> list[float]:
        """Return the squared norm of each bucket of the mean gradient."""
        squares = []
        for position, table in enumerate(self.tables):
            whole = ReferenceTable(table)
            sums = whole.sums([self.given(rank, step)[position] for rank in ranks])
            for bucket in sorted(set(map(whole.bucket_of, sums))):
                rows = [row for hash_, row in sums.items() if whole.bucket_of(hash_) == bucket]
                norm = norm_of(np.concatenate(rows)) / len(ranks)
                squares.append(norm * norm)
        return squares

    def advance(self, part: int, ranks: Sequence[int], divisor: float, rates: Sequence[float | None]) -> None:
        """Apply the part's next step. `ranks` is empty for a skipped step."""
        step = self.version_of(part)
        for position, (reference, rate) in enumerate(zip(self._parts[part], rates, strict=True)):
            reference.step([self.given(rank, step)[position] for rank in ranks], divisor, rate)

    def grow(self, part: int, max_rows: Sequence[int]) -> bool:
        """Raise the part's row limits for future steps. Return True if a limit rose and the part has already applied a
        step.
        """
        grew = False
        for reference, rows in zip(self._parts[part], max_rows, strict=True):
            if rows > reference.spec.max_rows:
                reference.spec, grew = replace(reference.spec, max_rows=rows), True
        return grew and self.version_of(part) > 0

    def check(self, shard: TableShard, who: str) -> None:
        """Check that a replica holds exactly the expected rows for its current version and the previous version."""
        part, version = shard.info.create.part, shard.block_versions[-1].version
        for position, (store, reference) in enumerate(zip(shard.stores, self._parts[part], strict=True)):
            what = f"{who}: part {part} of table {store.spec.name!r} at version {version}"
            if store.step != version:
                raise Violated(f"{what} has rows of step {store.step} (T2 whole-steps)")
            if store.counters.rows != len(reference.versions[version]):
                raise Violated(f"{what} has {store.counters.rows} rows, not {len(reference.versions[version])}")
            hashes = HASHES[cut(store.spec, HASHES, store.buckets)]
            for kept in range(max(0, version - 1), version + 1):
                if store.lookup(hashes, kept)[1].tobytes() != self.rows(position, hashes, kept).tobytes():
                    raise Violated(f"{what}: the rows of version {kept} differ from the reference run's")
