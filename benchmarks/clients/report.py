"""Formats the results of `python -m benchmarks.clients`."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import Any, TypeAlias

import paramserver
from benchmarks.clients.workload import DIM, RATE, ROWS, VALUES, Point
from benchmarks.common.markdown import grid, sourced
from benchmarks.common.results import stored
from paramserver.admin import sizing

Bursts: TypeAlias = list[dict[str, float]]
Points: TypeAlias = dict[str, dict[str, Bursts]]
Result: TypeAlias = dict[str, Any]
COMPARED = ("ours", "tls", "redis", "rpc")
"""The systems that the manual shows."""
LABELS = {
    "ours": "paramserver",
    "tls": "paramserver with TLS",
    "floor": "floor",
    "rpc": "torch RPC",
    "redis": "Redis",
    "ray": "Ray",
}
READERS = ("lookup", "bounded", "mixed", "fields", "grpc")
DENSE_SIZES = {"dense": "16 KiB", "block": "1 MiB", "blocks": "16 MiB"}
DETAILS = {
    "bounded": "`bounded`",
    "overlap": "overlapped",
    "mixed": "during pushes",
    "fields": "eight tables",
    "grpc": "plain gRPC",
    "large": "large table",
    "placed": "with positions",
    "click": "eight tables and a dense layer",
    "deepfm": "DeepFM",
    "recommender": "DeepFM, synchronous",
    "block": "synchronous",
    "blocks": "synchronous",
}
DISK_BYTES_PER_S = 2e9
"""The rate of an NVMe disk. The default of `plan` is a much slower disk than that of the measurements."""
SERVERS = 3
SERVER_CORES = 1.1
"""The servers' usual share of the benchmark's two cores. The clients use the rest."""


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
    if len(systems) > 1:
        yield "  CPU time, first / second (worst): servers {}, clients {}".format(*_cpu_ratios(systems))


def _cpu_ratios(systems: dict[str, Bursts]) -> list[str]:
    """Return the median and the worst ratio of the first system to the second, for the servers and the clients."""
    first, second, *_ = systems.values()
    ratios = [
        [new[key] / old[key] for new, old in zip(first, second, strict=True)]
        for key in ("servers_cpu_ms", "clients_cpu_ms")
    ]
    return [f"{median(own):.2f} ({max(own):.2f})" for own in ratios]


def label(name: str) -> str:
    workload, clients, keys, models = Point.parse(name)
    who = f"{clients:,} {'reader' if workload in READERS else 'worker'}{'s' * (clients > 1)}"
    what = DENSE_SIZES.get(workload) or f"{keys:,} key{'s' * (keys > 1)}"
    what += f", {models} models" * (models > 1)
    return ", ".join(filter(None, (who, what, DETAILS.get(workload))))


def _short(value: float) -> str:
    return f"{value:,.0f}" if value >= 20 else f"{value:.1f}" if value >= 2 else f"{value:.2f}"


def _row(bursts: Bursts) -> list[str]:
    keys = ("per_s", "median_ms", "p99_ms", "clients_cpu_ms", "servers_cpu_ms", "busiest_cpu_ms")
    cells = [_short(_median(bursts, key)) for key in keys]
    return [*cells[:3], _short(max(one["worst_ms"] for one in bursts)), *cells[3:]]


def _details(points: Points) -> list[str]:
    head = ("Workload", "System", "Per second", "Median", "99%", "Worst", "Clients' CPU", "Servers' CPU", "Busiest")
    rows = [
        ("" if position else label(point), LABELS.get(name, name.removeprefix("ours, ")), *_row(bursts))
        for point, systems in points.items()
        for position, (name, bursts) in enumerate(systems.items())
    ]
    return grid(head, rows)


def table(result: Result) -> str:
    """Return all figures of every system."""
    return sourced(_details(result["points"]), result)


def rates(result: Result) -> str:
    """Return the operations per second with a column per system, and paramserver's latency and CPU time."""
    head = ("Workload", *(LABELS[name] for name in COMPARED), "Median", "99%", "Worst", "Clients' CPU", "Servers' CPU")
    rows = [
        (
            label(point),
            *(_short(_median(systems[name], "per_s")) if name in systems else None for name in COMPARED),
            *_row(systems["ours"])[1:-1],
        )
        for point, systems in result["points"].items()
    ]
    return sourced(grid(head, rows), result)


def summary(result: Result) -> str:
    """Return each system's operations per second, and the first system's CPU times as ratios to the second's."""
    names = list(dict.fromkeys(name for systems in result["points"].values() for name in systems))
    compared = len(names) > 1
    head = ["Workload", *(f"{LABELS.get(name, name)}, per second" for name in names)]
    if compared:
        head += [f"{who}' CPU time / {LABELS.get(names[1], names[1])} (worst)" for who in ("Servers", "Clients")]
    rows = []
    for point, systems in result["points"].items():
        cells = [_short(_median(systems[name], "per_s")) if name in systems else "" for name in names]
        if compared:
            cells += _cpu_ratios(systems) if list(systems)[:2] == names[:2] else ["", ""]
        rows.append((label(point), *cells))
    return sourced(grid(head, rows), result)


def predicted_and_measured() -> dict[Point, tuple[float, float]]:
    """Return `plan`'s operations per second on `SERVER_CORES`, and those that the stored CPU times allow.

    `plan` predicts the default reads and updates of 16 or more clients.
    """
    table = paramserver.table(DIM, paramserver.adagrad(RATE), max_rows=2 * ROWS)
    found = {}
    for name, systems in stored("clients")["points"].items():
        point = Point.parse(name)
        if point.clients >= 16 and point.workload in ("lookup", "rows", "dense"):
            model: dict[str, Any] = {"parameters": VALUES} if point.workload == "dense" else {"tables": (table,)}
            workload = sizing.Workload(
                **model,
                ranks=1 if point.only_reads else point.clients,
                keys=point.keys,
                cores=SERVER_CORES,
                servers_per_machine=SERVERS,
                disk_bytes_per_s=DISK_BYTES_PER_S,
            )
            plan = sizing.estimate(workload, SERVERS, SERVERS)
            measured = 1e3 * SERVER_CORES / _median(systems["ours"], "servers_cpu_ms")
            found[point] = plan.lookups_per_s if point.only_reads else plan.async_updates_per_s, measured
    return found
