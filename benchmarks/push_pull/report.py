"""Formats the suite `figures` of `benchmarks.push_pull` as a Markdown table."""

from __future__ import annotations

from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced

Result: TypeAlias = dict[str, Any]
Row: TypeAlias = dict[str, Any]
SPEEDS = ("MB/s", "Median step, ms", "p99, ms")


def table(result: Result) -> str:
    return sourced(figures(result), result)


def speeds(row: Row) -> list[Any]:
    step = row["step_ms"]
    return [round(row["mb_per_s"]), round(step["p50"]), round(step["p99"])]


def label(row: Row) -> str:
    if row["system"] != "paramserver":
        return str(row["system"])
    return f"paramserver, {row['replicas']} replica{'s' * (row['replicas'] > 1)}"


def figures(result: Result) -> list[str]:
    """Return one line per system and case."""
    rows = ([row["workers"], label(row), *speeds(row)] for row in result["rows"])
    return grid(("Workers", "System", *SPEEDS), rows)
