"""Records which rows already have a rank's next push, so that the rank omits them (Y2 half-a-push).

A push may have reached only some parts of an asynchronous model's tables when the model was saved. If a load divides
the tables differently, a new part can hold rows with and without that push. The part's clock then says that it lacks
the push, and a record of the rank lists the ranges of key hashes that have it.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Self

import numpy as np

from paramserver.numerics.tables.batches import RowGradients
from paramserver.numerics.tables.keys import below
from paramserver.numerics.tables.spec import TableSpec
from paramserver.wire.records import Record
from paramserver.worker.cluster.rank_values import RankValueCalls
from paramserver.worker.tables.gradient import RowGradient

APPLIED_KEY = "applied rows"


@dataclass(frozen=True, slots=True)
class AppliedRows:
    """The rows that have the push of `step`. `ranges` maps each stored table to pairs of a first and an end hash."""

    step: int
    ranges: Mapping[str, Sequence[Sequence[int]]]

    @classmethod
    def of(cls, record: Record) -> Self:
        return cls(record.step, json.loads(record.value))

    @classmethod
    async def read(cls, values: RankValueCalls, rank: int, step: int) -> Self | None:
        """Return the rows that already have the push of `step`, or None if the rank must send all rows."""
        record, _ = await values.get(step, APPLIED_KEY, rank)
        return cls.of(record) if record is not None and record.step == step else None

    def record(self, rank: int) -> Record:
        return Record(APPLIED_KEY, rank, self.step, json.dumps(self.ranges, separators=(",", ":")).encode())

    def omit(self, rows: RowGradient, tables: Sequence[TableSpec]) -> RowGradient:
        """Return the gradient without the rows that already have it."""
        pairs = zip(tables, rows.batches, strict=False)  # A gradient without any rows has no batches.
        return replace(rows, batches=[None if one is None else self._rest(table, one) for table, one in pairs])

    def _rest(self, table: TableSpec, batch: RowGradients) -> RowGradients:
        lacking = np.ones(len(batch), np.bool_)
        for first, end in self.ranges.get(table.name, ()):
            lacking[below(batch.hashes, first) : below(batch.hashes, end)] = False
        counts = None if batch.counts is None else batch.counts[lacking]
        return RowGradients(batch.hashes[lacking], batch.gradients[lacking], counts)
