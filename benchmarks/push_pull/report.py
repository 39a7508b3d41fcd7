"""Formats the suite `figures` of `benchmarks.push_pull` as a Markdown table."""

from __future__ import annotations

from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced
from benchmarks.push_pull.case import Case

Result: TypeAlias = dict[str, Any]
Row: TypeAlias = dict[str, Any]
SPEEDS = ("MB/s", "Median step, ms", "Steps")


def table(result: Result) -> str:
    return sourced([*figures(result), *disk(result)], result)


def disk(result: Result) -> list[str]:
    """Return a paragraph on the disk's rate, if the result has it."""
    if (rate := result.get("disk_mb_per_s")) is None:
        return []
    model_mb = result["rows"][0]["model_mb"]
    step = f"the three logs of a {model_mb} MiB step take {3 * (model_mb << 20) / rate / 1e3:,.0f} ms"
    return ["", f"The disk syncs {rate:,.0f} MB/s for one writer. At that rate, {step}."]


def servers_cpu_ms(row: Row) -> int | None:
    """Return the CPU time of all servers per step, or None if it was not measured."""
    step_bytes = Case(model_mb=row["model_mb"], workers=row["workers"]).step_bytes
    return round(sum(row["server_cpu_s_per_gb"]) * step_bytes / 1e6) or None


def speeds(row: Row) -> list[Any]:
    return [round(row["mb_per_s"]), round(row["step_ms"]["p50"]), row["steps"]]


def label(row: Row) -> str:
    if row["system"] != "paramserver":
        return str(row["system"])
    return f"paramserver, {row['replicas']} replica{'s' * (row['replicas'] > 1)}"


def figures(result: Result) -> list[str]:
    """Return one line per system and case."""
    rows = ([row["workers"], label(row), *speeds(row), servers_cpu_ms(row)] for row in result["rows"])
    return grid(("Workers", "System", *SPEEDS, "Servers' CPU time per step, ms"), rows)
