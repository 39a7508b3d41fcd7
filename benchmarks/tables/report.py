"""The ratios of a result."""

from __future__ import annotations

from statistics import median
from typing import Any

EVENTS = ("snapshots", "checkpoint", "wiped_replica")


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
