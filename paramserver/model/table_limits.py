"""Reads and raises the row limits of a model's embedding tables.

These limits are the only part of a `ModelSpec` that can change after the model is created.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.spec import ROWS_MAX


def limits_of(spec: ModelSpec) -> tuple[int, ...]:
    """Return the `max_rows` of each table."""
    return tuple(table.max_rows for table in spec.tables)


def grown(spec: ModelSpec, max_rows: Sequence[int]) -> ModelSpec:
    """Return a copy of the spec with each table's limit raised to its entry in `max_rows`. No limit is lowered.

    Raises ValueError if the number of entries is wrong or an entry is too large.
    """
    if len(max_rows) != len(spec.tables) or max(max_rows, default=0) > ROWS_MAX:
        raise ValueError(f"expected {len(spec.tables)} row limits of at most {ROWS_MAX:,}")
    pairs = zip(spec.tables, max_rows, strict=True)
    return replace(spec, tables=tuple(replace(table, max_rows=max(table.max_rows, rows)) for table, rows in pairs))


def with_limits_of(existing: ModelSpec, asked: ModelSpec) -> ModelSpec:
    """Return a copy of `asked` whose tables take `max_rows` and `buckets` from the tables of the same name in
    `existing`.

    `buckets` is copied too because its default depends on `max_rows`.
    """
    there: dict[str, dict[str, Any]] = {
        table.name: {"max_rows": table.max_rows, "buckets": table.buckets} for table in existing.tables
    }
    return replace(asked, tables=tuple(replace(table, **there.get(table.name, {})) for table in asked.tables))
