"""Formats the results of `python -m benchmarks.steps`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from statistics import median
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, source
from benchmarks.steps.points import WORKLOADS, Point

Turns: TypeAlias = list[dict[str, float]]
Points: TypeAlias = dict[str, dict[str, Turns]]
Result: TypeAlias = dict[str, Any]
OURS = "ours"
PEERS = {"rpc": "torch RPC", "gloo": "gloo", "disk": "Disk alone"}
DETAILS = {"tls": "TLS", "grpc": "plain gRPC", "clipped": "PyTorch, 2 MB, clipped", "quickstart": "the quickstart"}


def label(name: str) -> str:
    workload, workers, kib = Point.parse(name)
    size = f"{kib >> 10} MiB" if kib % 1024 == 0 else f"{kib:,} KiB"
    parts = (size if kib else "", f"{workers} worker{'s' * (workers > 1)}", DETAILS.get(workload, ""))
    return ", ".join(filter(None, parts))


def rounded(value: float) -> str:
    return f"{value:,.0f}" if value >= 20 else f"{value:.1f}"


def _ms(turns: Turns, key: str) -> str | None:
    return rounded(median(turn[key] for turn in turns)) if turns and key in turns[0] else None


def ratio(ours: Turns, other: Turns, key: str) -> str | None:
    """Return the median and the worst of the ratios within a round of turns."""
    if not other or key not in other[0]:
        return None
    found = [one[key] / two[key] for one, two in zip(ours, other, strict=True)]
    return f"{median(found):.2f} ({max(found):.2f})"


def points_of(*results: Result) -> Points:
    """Return the points of these results, ordered by workload, size and workers."""

    def order(name: str) -> tuple[int, int, int]:
        point = Point.parse(name)
        return list(WORKLOADS).index(point.workload), point.kib, point.workers

    points = {name: systems for result in results for name, systems in result["points"].items()}
    return {name: points[name] for name in sorted(points, key=order)}


def table(*results: Result) -> str:
    """Return the step times of paramserver and of its peers, and paramserver's CPU times."""
    head = ("Workload", "paramserver", *PEERS.values(), "Ratio to torch RPC (worst)", "Servers' CPU", "Workers' CPU")
    rows = [
        (
            label(point),
            *(_ms(systems.get(name, []), "step_ms") for name in (OURS, *PEERS)),
            ratio(systems[OURS], systems.get("rpc", []), "step_ms"),
            *(_ms(systems[OURS], key) for key in ("servers_cpu_ms", "workers_cpu_ms")),
        )
        for point, systems in points_of(*results).items()
    ]
    return "\n\n".join(["\n".join(grid(head, rows)), *map(source, results)])


def ratio_rows(points: Points, commit: str) -> Iterator[Sequence[str | None]]:
    """Yield the rows for `ratios` that compare paramserver with another commit."""
    keys = ("step_ms", "servers_cpu_ms", "workers_cpu_ms")
    for point, systems in points.items():
        yield label(point), *(ratio(systems[OURS], systems[commit], key) for key in keys)


def ratios(rows: Iterable[Sequence[str | None]]) -> str:
    return "\n".join(grid(("Workload", "Time (worst)", "Servers' CPU (worst)", "Workers' CPU (worst)"), rows))
