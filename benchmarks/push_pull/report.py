"""Formats the results of `benchmarks.push_pull` as Markdown, with one table per suite."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced

Result: TypeAlias = dict[str, Any]
Row: TypeAlias = dict[str, Any]
SPEEDS = ("MB/s", "Median step, ms", "p99, ms")


def table(result: Result) -> str:
    return sourced(TABLES[result["suite"]](result), result)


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


def tls(result: Result) -> list[str]:
    """Return only ratios, because the suite `figures` reports the throughput without TLS."""
    rows = []
    for secured, plain in zip(result["rows"][::2], result["rows"][1::2], strict=True):
        ratios = (f"{secured[key] / plain[key]:.2f}" for key in ("mb_per_s", "cpu_s_per_gb"))
        rows.append([secured["model_mb"], secured["workers"], *ratios])
    return grid(("Model, MB", "Workers", "Throughput with TLS / without", "CPU time with TLS / without"), rows)


def stalls(result: Result) -> list[str]:
    """Return the table of event loop lag. `benchmarks.faults.report` shows this suite's leader kills."""
    head = ("Model, MB", "Workers", "MB/s", "Event loop lag, p99, ms", "GIL held, s/GB")
    keys = ("model_mb", "workers", "mb_per_s", "loop_lag_p99_ms", "interpreter_held_s_per_gb")
    return grid(head, ([row[key] for key in keys] for row in result["rows"] if "loop_lag_p99_ms" in row))


TABLES: dict[str, Callable[[Result], list[str]]] = {
    "figures": figures,
    "stalls": stalls,
    "tls": tls,
}
