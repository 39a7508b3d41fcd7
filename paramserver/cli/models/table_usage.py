"""Formats the size and activity of embedding tables for `status` and `model show`, and parses `--max-rows`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from paramserver.cli.load import size
from paramserver.cli.text import escape, table

if TYPE_CHECKING:
    from paramserver.admin.status import Answer
    from paramserver.wire.table_usage import TableUsage

HEAD = ("model", "table", "rows", "max rows", "memory", "admitted", "evicted", "filtered", "rejected", "note")


def usage(answers: Sequence[Answer]) -> list[TableUsage]:
    from paramserver.admin.status import reached
    from paramserver.wire.table_usage import totals

    return totals(group for node in reached(answers) for group in node.groups)


def row_limits(text: str) -> dict[str, int]:
    """Parse the value of `--max-rows`, which is `TABLE=ROWS,...`. Raise ValueError if it is malformed."""
    pairs = [pair.rpartition("=") for pair in text.split(",")]
    limits = {name: int(rows) for name, _, rows in pairs if name and rows.isdecimal() and len(rows) < 20}
    if len(limits) != len(pairs):
        raise ValueError("expected TABLE=ROWS,... with each table at most once, such as items=2000000")
    return limits


def lines(tables: Sequence[TableUsage], width: int | None = None) -> list[str]:
    return ["", *table(HEAD, [row for one in tables for row in _rows(one)], width, keys=2)] if tables else []


def _rows(one: TableUsage) -> list[tuple[str, ...]]:
    notes = ["FULL"] * one.full
    if one.other_parts:
        notes.append(f"excludes {one.other_parts} unreachable group{'s' * (one.other_parts > 1)}")
    counts = map(str, (one.admitted, one.evicted, one.filtered, one.rejected))
    model = escape(one.model_name)
    names = model, f"total of the {len(one.members)} above" if one.members else escape(one.table)
    members = [(model, escape(name), str(rows), str(most), *"-----", "") for name, most, rows in one.members]
    return [*members, (*names, str(one.rows), str(one.max_rows), size(one.memory_bytes), *counts, ", ".join(notes))]
