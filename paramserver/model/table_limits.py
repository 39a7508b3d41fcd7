"""Reads and raises the row limits of a model's embedding tables.

These limits and `when_full` are the only parts of a `ModelSpec` that can change after the model is created. Each
changes in only one direction, so a late command cannot undo a newer one.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.spec import DROP, ROWS_MAX


def limits_of(spec: ModelSpec) -> tuple[int, ...]:
    """Return the `max_rows` of each table. A shared table is followed by its members."""
    return tuple(one.max_rows for table in spec.tables for one in (table, *(table.separate if table.shared else ())))


def dropping_of(spec: ModelSpec) -> tuple[int, ...]:
    """Return the positions of the tables with `when_full="drop"`."""
    return tuple(position for position, table in enumerate(spec.tables) if table.drops)


def grown(spec: ModelSpec, max_rows: Sequence[int], dropping: Collection[int] = ()) -> ModelSpec:
    """Return a copy of the spec with each entry of `limits_of` raised to its entry in `max_rows`.

    The tables at the positions `dropping` get `when_full="drop"`.
    Raises ValueError if the number of entries is wrong or an entry is too large.
    """
    if len(max_rows) != len(limits_of(spec)) or max(max_rows, default=0) > ROWS_MAX:
        raise ValueError(f"expected {len(limits_of(spec))} row limits of at most {ROWS_MAX:,}")
    limits, tables = map(max, limits_of(spec), max_rows, strict=False), []
    for position, table in enumerate(spec.tables):
        total, members = next(limits), table.members
        if table.shared:
            members = tuple(one._replace(max_rows=next(limits)) for one in members)
            total = min(ROWS_MAX, max(total, sum(one.max_rows for one in members)))
        when_full = DROP if position in dropping else table.when_full
        tables.append(replace(table, max_rows=total, members=members, when_full=when_full))
    return replace(spec, tables=tuple(tables))


def with_limits_of(existing: ModelSpec, asked: ModelSpec) -> ModelSpec:
    """Return a copy of `asked` whose tables take `max_rows`, `buckets` and `when_full` from the tables of the same name
    in `existing`.

    `buckets` is copied too because its default depends on `max_rows`.
    """
    there, tables = {table.name: table for table in existing.tables}, []
    for table in asked.tables:
        old = there.get(table.name, table)
        limits = {one.name: one.max_rows for one in old.members}
        members = tuple(one._replace(max_rows=limits.get(one.name, one.max_rows)) for one in table.members)
        table = replace(table, max_rows=old.max_rows, buckets=old.buckets, when_full=old.when_full)
        tables.append(replace(table, members=members))
    return replace(asked, tables=tuple(tables))
