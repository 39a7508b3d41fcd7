"""The row limits of a model's tables, which are the only part of a spec that can change."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import Any

from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.spec import ROWS_MAX


def limits_of(spec: ModelSpec) -> tuple[int, ...]:
    """The `max_rows` of each table."""
    return tuple(table.max_rows for table in spec.tables)


def grown(spec: ModelSpec, max_rows: Sequence[int]) -> ModelSpec:
    """The spec in which each table has at least its number of `max_rows`. Raises ValueError."""
    if len(max_rows) != len(spec.tables) or max(max_rows, default=0) > ROWS_MAX:
        raise ValueError(f"expected {len(spec.tables)} row limits of at most {ROWS_MAX:,}")
    pairs = zip(spec.tables, max_rows, strict=True)
    return replace(spec, tables=tuple(replace(table, max_rows=max(table.max_rows, rows)) for table, rows in pairs))


def with_limits_of(existing: ModelSpec, asked: ModelSpec) -> ModelSpec:
    """`asked` with the `max_rows` of the existing tables, and with their buckets, whose default follows `max_rows`."""
    there: dict[str, dict[str, Any]] = {
        table.name: {"max_rows": table.max_rows, "buckets": table.buckets} for table in existing.tables
    }
    return replace(asked, tables=tuple(replace(table, **there.get(table.name, {})) for table in asked.tables))
