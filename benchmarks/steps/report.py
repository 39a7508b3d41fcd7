"""Formats the results of `python -m benchmarks.steps`."""

from __future__ import annotations

from statistics import median
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced
from benchmarks.steps.points import Point

Turns: TypeAlias = list[dict[str, float]]
Result: TypeAlias = dict[str, Any]
OURS = "ours"
PEERS = {"rpc": "torch RPC", "gloo": "gloo"}
DETAILS = {"tls": "TLS", "grpc": "plain gRPC", "clipped": "PyTorch, 2 MB, clipped", "quickstart": "the quickstart"}


def label(name: str) -> str:
    workload, workers, kib = Point.parse(name)
    size = f"{kib >> 10} MiB" if kib % 1024 == 0 else f"{kib:,} KiB"
    parts = (size if kib else "", f"{workers} worker{'s' * (workers > 1)}", DETAILS.get(workload, ""))
    return ", ".join(filter(None, parts))


def _ms(turns: Turns, key: str) -> str | None:
    if not turns or key not in turns[0]:
        return None
    value = median(turn[key] for turn in turns)
    return f"{value:,.0f}" if value >= 20 else f"{value:.1f}"


def _ratio(ours: Turns, other: Turns, key: str) -> str | None:
    """Return the median and the worst of the ratios within a round of turns."""
    if not other or key not in other[0]:
        return None
    ratios = [one[key] / two[key] for one, two in zip(ours, other, strict=True)]
    return f"{median(ratios):.2f} ({max(ratios):.2f})"


def table(result: Result) -> str:
    """Return the step times of paramserver and of its peers, and paramserver's CPU times."""
    head = ("Workload", "paramserver", *PEERS.values(), "Ratio to torch RPC (worst)", "Servers' CPU", "Workers' CPU")
    rows = [
        (
            label(point),
            *(_ms(systems.get(name, []), "step_ms") for name in (OURS, *PEERS)),
            _ratio(systems[OURS], systems.get("rpc", []), "step_ms"),
            *(_ms(systems[OURS], key) for key in ("servers_cpu_ms", "workers_cpu_ms")),
        )
        for point, systems in result["points"].items()
    ]
    return sourced(grid(head, rows), result)


def comparison(result: Result, commit: str) -> str:
    """Return paramserver's figures as ratios to those of another commit."""
    columns = {"Step": "step_ms", "Servers' CPU": "servers_cpu_ms", "Workers' CPU": "workers_cpu_ms"}
    rows = [
        (label(point), *(_ratio(systems[OURS], systems[commit], key) for key in columns.values()))
        for point, systems in result["points"].items()
    ]
    return "\n".join(grid(("Workload", *(f"{column} / {commit} (worst)" for column in columns)), rows))
