"""The size and activity of tables, as nodes report them in their status."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

_ADDED = ("rows", "memory_bytes", "admitted", "evicted", "rejected", "filtered")


@dataclass(frozen=True, slots=True)
class TableUsage:
    """One part of a table on one replica, or the sum of its parts."""

    model: int
    model_name: str
    table: str
    max_rows: int
    """Of the whole table."""
    rows: int
    memory_bytes: int
    """Of one replica."""
    admitted: int
    evicted: int
    rejected: int
    """Gradients that were dropped because the table was full."""
    filtered: int
    """Gradients that were dropped because the key had not reached `admit_after`."""
    full: bool
    other_parts: int
    """The number of parts that these figures leave out. In a sum, those of groups that did not respond."""

    @classmethod
    def of(cls, message: Any) -> TableUsage:
        return cls(**{field.name: getattr(message, field.name) for field in fields(cls)})


def totals(replicas: Iterable[Any]) -> list[TableUsage]:
    """The sum for each table, from the most advanced replica of each group. `replicas` have `group`, `applied_index`
    and `tables`, as messages and their snapshots do."""
    newest = {one.group: one.tables for one in sorted(replicas, key=lambda one: one.applied_index)}
    parts: dict[tuple[int, str], list[TableUsage]] = {}
    for part in (TableUsage.of(one) for tables in newest.values() for one in tables):
        parts.setdefault((part.model, part.table), []).append(part)
    return [_sum(parts[key]) for key in sorted(parts)]


def _sum(parts: Sequence[TableUsage]) -> TableUsage:
    added: dict[str, Any] = {name: sum(getattr(one, name) for one in parts) for name in _ADDED}
    missing = max(0, parts[0].other_parts + 1 - len(parts))
    return replace(parts[0], full=any(one.full for one in parts), other_parts=missing, **added)
