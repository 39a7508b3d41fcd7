"""Formats the results of `python -m benchmarks.clients`."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import TypeAlias

from benchmarks.clients.workload import Point

Bursts: TypeAlias = list[dict[str, float]]


def _median(bursts: Bursts, key: str) -> float:
    return median(one[key] for one in bursts)


def progress(point: Point, systems: dict[str, Bursts]) -> Iterator[str]:
    """Yield the lines that the benchmark prints after each point."""
    yield point.name
    for name, bursts in systems.items():
        per_s, p50, p99, clients, servers, busiest = (
            _median(bursts, key)
            for key in ("per_s", "median_ms", "p99_ms", "clients_cpu_ms", "servers_cpu_ms", "busiest_cpu_ms")
        )
        yield (
            f"  {name:20} {per_s:6.0f}/s, median {p50:.1f} ms, 99% {p99:.0f} ms, "
            f"worst {max(one['worst_ms'] for one in bursts):.0f} ms; CPU ms: clients {clients:.2f}, "
            f"servers {servers:.2f}, busiest {busiest:.2f}; {sum(one['elections'] for one in bursts):.0f} elections"
        )
