"""Formats the stored result as the tables of docs/benchmarks/network.md."""

from __future__ import annotations

from collections.abc import Callable
from statistics import median
from typing import Any

from benchmarks.common.markdown import grid, sourced
from benchmarks.network import sizing, training
from benchmarks.network.steps import Row

Result = dict[str, Any]


def transfers(row: Row) -> float:
    """Return the median step time, as a multiple of the time to send the model over one link."""
    return median(row["transfers"])


def _spread(row: Row) -> str:
    return f"{transfers(row):.2f} ({max(row['transfers']):.2f})"


def speed_against_ddp(result: Result, part: str, name: str) -> float:
    rows = {row["training"]: row for row in result["parts"][part]}
    return transfers(rows[training.DDP]) / transfers(rows[name])


def whole_steps(result: Result) -> str:
    head = ("Workers, servers", "Mbit/s", "Steps", "DDP", "Default", "Speed", "`local_update`", "Speed")
    lines = []
    for part in filter(result["parts"].__contains__, training.PARTS):
        rows = {row["training"]: row for row in result["parts"][part]}
        ddp = rows[training.DDP]
        place = f"{ddp['workers']}, {ddp['servers']}" + " on the workers' hosts" * ddp["colocated"]
        line = [place, ddp["mbit"], len(ddp["transfers"]), _spread(ddp)]
        for name in (training.REMOTE, training.LOCAL):
            line += (
                [_spread(rows[name]), f"{speed_against_ddp(result, part, name):.2f}"] if name in rows else [None] * 2
            )
        lines.append(line)
    return sourced(grid(head, lines), result)


def servers_needed(_: Result) -> str:
    workers = (2, 4, 8, 16, 32, 64)
    lines = [
        ("Servers to beat all-reduce", *(sizing.servers_to_match_ring(worker, 16) for worker in workers)),
        ("Servers beyond which little is gained", *(worker + 2 for worker in workers)),
    ]
    return "\n".join(grid(("Workers", *map(str, workers)), lines))


BLOCKS: dict[str, Callable[[Result], str]] = {
    "training": whole_steps,
    "servers": servers_needed,
}
