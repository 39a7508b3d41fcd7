"""The size and activity of embedding tables, as nodes report them in their status.

A table is split into parts, and each part is stored by one Raft group.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Any

from paramserver.wire.messages import read

_ADDED = ("rows", "memory_bytes", "admitted", "evicted", "rejected", "filtered")


@dataclass(frozen=True, slots=True)
class TableUsage:
    """The statistics of one part of a table on one replica, or their sum over all parts."""

    model: int
    model_name: str
    table: str
    max_rows: int
    """The row limit of the entire table."""
    rows: int
    memory_bytes: int
    """The memory that a single replica uses."""
    admitted: int
    evicted: int
    rejected: int
    """The number of gradients that were dropped because the table was full."""
    filtered: int
    """The number of gradients that were dropped because their key had not reached `admit_after`."""
    full: bool
    other_parts: int
    """The number of parts that these figures omit. In a sum, these are the parts whose groups did not respond."""
    members: tuple[tuple[str, int, int], ...] = ()
    """The name, row limit and number of rows of each table that shares this table's storage."""

    @classmethod
    def of(cls, message: Any) -> TableUsage:
        return message if isinstance(message, cls) else read(cls, message)


def totals(replicas: Iterable[Any]) -> list[TableUsage]:
    """Return the totals of each table, using the most up-to-date replica of each group.

    Each item of `replicas` must have the attributes `group`, `applied_index` and `tables`.
    """
    newest = {one.group: one.tables for one in sorted(replicas, key=lambda one: one.applied_index)}
    parts: dict[tuple[int, str], list[TableUsage]] = {}
    for part in (TableUsage.of(one) for tables in newest.values() for one in tables):
        parts.setdefault((part.model, part.table), []).append(part)
    return [_sum(parts[key]) for key in sorted(parts)]


def _sum(parts: Sequence[TableUsage]) -> TableUsage:
    added: dict[str, Any] = {name: sum(getattr(one, name) for one in parts) for name in _ADDED}
    by_member = zip(*(one.members for one in parts), strict=True)
    added["members"] = tuple((*own[0][:2], sum(rows for _, _, rows in own)) for own in by_member)
    missing = max(0, parts[0].other_parts + 1 - len(parts))
    return replace(parts[0], full=any(one.full for one in parts), other_parts=missing, **added)
