"""The tables of docs/benchmarks/modes.md."""

from __future__ import annotations

from statistics import mean, median
from typing import Any

from benchmarks.common.markdown import grid, sourced

WORKLOADS = {
    "straggler": "One worker is always 5 times slower",
    "jitter": "A random worker is 5 times slower in each step",
    "cost": "No stragglers and no sleep",
}


def throughput(result: dict[str, Any]) -> str:
    lines = []
    rows = {workload: result["rows"][name] for name, workload in WORKLOADS.items() if name in result["rows"]}
    for workload, row in rows.items():
        samples = row["samples"]
        for index, (mode, values) in enumerate(samples.items()):
            ratio = f"{median(values) / median(samples['BSP']):.2f}"
            lines.append((workload * (not index), mode, len(values), median(values), min(values), ratio))
    head = ("Workload", "Mode", "Runs", "Median samples/s", "Worst", "Ratio to BSP")
    return sourced(grid(head, lines), next(iter(rows.values())))


def accuracy(result: dict[str, Any]) -> str:
    if (row := result["rows"].get("accuracy")) is None:
        return "Not measured."
    baseline = mean(row["samples"]["BSP"])
    lines = [
        (mode, len(values), f"{mean(values):.2f}%", f"{min(values):.2f}%", f"{mean(values) - baseline:+.2f}")
        for mode, values in row["samples"].items()
    ]
    return sourced(grid(("Mode", "Seeds", "Mean accuracy", "Worst", "Points from BSP"), lines), row)
