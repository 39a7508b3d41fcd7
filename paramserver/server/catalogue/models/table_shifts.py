"""Spreads a model's small embedding tables over the data groups.

A table's rows are hashed into buckets, and the buckets are divided into parts, one per group. A table with a single
bucket falls into the first part, so one group would store and serve all small tables. A table's *shift* rotates its
buckets to other parts. The shifts are chosen before the model is proposed, and are stored in its spec.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

import numpy as np

from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.spec import BUCKET_ROWS_MIN


def with_shifts(spec: ModelSpec, shifts: Iterable[int]) -> ModelSpec:
    tables = tuple(replace(table, shift=shift) for table, shift in zip(spec.tables, shifts, strict=True))
    return replace(spec, tables=tables)


def even_shifts(spec: ModelSpec, parts: int) -> list[int]:
    """Choose a shift for each table. A table's load is estimated as the size of the rows that a large batch touches."""
    loads = [
        np.array([len(replace(table, shift=0).part(part, parts)) for part in range(parts)])
        * (min(table.max_rows, BUCKET_ROWS_MIN) * table.dim / table.buckets)
        for table in spec.tables
    ]
    rotations = (np.arange(parts)[None, :] - np.arange(parts)[:, None]) % parts
    shifts, total = [0] * len(loads), np.zeros(parts)
    for position in sorted(range(len(loads)), key=lambda position: -loads[position].max()):
        rotated = loads[position][rotations]
        shifts[position] = int(np.argmin((rotated * total).sum(axis=1)))
        total += rotated[shifts[position]]
    return shifts if np.sum(loads, axis=0).max() > total.max() else [0] * len(loads)
