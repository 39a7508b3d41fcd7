"""The ratios of a result, and the tables of docs/benchmarks/tables.md."""

from __future__ import annotations

from statistics import median
from typing import Any

from benchmarks.common import markdown
from benchmarks.tables.workload import IDS

SYSTEMS = {
    "ours": "paramserver, 3 replicas with fsync",
    "rpc": "torch RPC as documented",
    "rpc_by_hand": "torch RPC tuned by hand",
    "redis": "Redis without a disk",
}
EVENTS = {
    "snapshots": "Every replica writes a snapshot",
    "checkpoint": "`model save`",
    "wiped_replica": "A wiped node catches up",
}


def _by_turn(ours: list[float], other: list[float]) -> float:
    return round(median(one / two for one, two in zip(ours, other, strict=True)), 2)


def ratios(result: dict[str, Any]) -> dict[str, float]:
    found = {}
    for workers, systems in result.get("speed", {}).items():
        rates = {name: system["million_rows_per_s"] for name, system in systems.items()}
        for name in [name for name in rates if name != "ours" and "ours" in rates]:
            found[f"to_{name}_{workers}_workers"] = _by_turn(rates["ours"], rates[name])
    if "large_step_ms" in result:
        found["large_step_to_small"] = _by_turn(result["large_step_ms"], result["small_step_ms"])
    for name in [name for name in EVENTS if name in result]:
        found[f"{name}_longest_step_to_median"] = round(result[name]["longest_ms"] / _usual_ms(result, name), 2)
    return found


def _usual_ms(result: dict[str, Any], event: str) -> float:
    """The median step without background work, or during the event if that was not measured."""
    return float(median(result.get("large_step_ms") or [result[event]["median_ms"]]))


def speed(result: dict[str, Any]) -> str:
    rows = []
    for workers, systems in result["speed"].items():
        for name, system in systems.items():
            rates, ratio = system["million_rows_per_s"], result["ratios"].get(f"to_{name}_{workers}_workers")
            shown = f"{median(rates):.2f} ({min(rates):.2f} to {max(rates):.2f})"
            rows.append((SYSTEMS[name], workers, shown, ratio, system["cpu_s_per_million_rows"]))
    head = ("System", "Workers", "Million rows/s", "paramserver / system", "CPU s per million rows")
    sample = f"Median and range of {len(rates)} turns of {result['steps_per_turn']} steps."
    return markdown.sourced([*markdown.grid(head, rows), "", sample], result | {"command": result["speed_command"]})


def scale(result: dict[str, Any]) -> str:
    rows = result.get("rows", IDS)
    sizes = [
        ("Memory per row and replica, Adagrad (bytes)", result.get("adagrad_bytes_per_row")),
        ("Memory per row and replica, row-wise Adagrad (bytes)", result.get("rowwise_adagrad_bytes_per_row")),
        (f"Median step with {rows // 10:,} rows (ms)", median(result.get("small_step_ms", [None]))),
        (f"Median step with {rows:,} rows (ms)", median(result.get("large_step_ms", [None]))),
        ("Ratio of these steps", result["ratios"].get("large_step_to_small")),
        (f"Loading {rows:,} rows (s)", result.get("load_s")),
    ]
    columns = ("seconds", "steps", "median_ms", "p99_ms", "longest_ms")
    events = [
        (text, *(result[name][column] for column in columns), result["ratios"][f"{name}_longest_step_to_median"])
        for name, text in EVENTS.items()
        if name in result
    ]
    head = ("During training", "Seconds", "Steps", "Median (ms)", "p99 (ms)", "Longest (ms)", "Longest / usual step")
    return markdown.sourced([*markdown.grid(("Figure", "Value"), sizes), "", *markdown.grid(head, events)], result)
