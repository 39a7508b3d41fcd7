"""Summarizes measured turns as the rows and ratios of a result.

A row holds medians over a system's turns. A ratio compares two systems within each round, and is the median over the
rounds.
"""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from typing import Any, TypeAlias

from benchmarks.common import results
from benchmarks.push_pull.turns import Turns

Row: TypeAlias = dict[str, Any]


def row(measured: Turns, **extra: Any) -> Row:
    """Return one system's row. `extra` holds fields that distinguish it from other rows of the same case."""
    system, case = measured.system, measured.system.case
    durations = [duration for turn in measured.turns for duration in turn.lengths_ms]
    result: Row = {
        "system": system.name,
        "model_mb": case.model_mb,
        "workers": case.workers,
        "replicas": system.replicas,
        "codec": case.codec,
        "durability": system.durability,
        "transport": system.transport,
        "mb_per_s": round(statistics.median(measured.rates), 1),
        "step_ms": {"p50": results.percentile(durations, 0.5), "p99": results.percentile(durations, 0.99)},
        "cpu_s_per_gb": round(statistics.median(turn.cpu_s_per_gb for turn in measured.turns), 3),
        "server_cpu_s_per_gb": [
            round(statistics.median(costs), 3)
            for costs in zip(*(turn.server_cpu_s_per_gb for turn in measured.turns), strict=True)
        ],
        "server_peak_mb": round(measured.turns[-1].server_peak_bytes / 1e6) or None,
        "steps": sum(turn.steps for turn in measured.turns),
        "mb_per_s_by_round": [round(rate, 1) for rate in measured.rates],
        "cores_busy_elsewhere": round(statistics.median(turn.elsewhere for turn in measured.turns), 2),
        **extra,
    }
    if case.optimizer != "sgd":
        result["optimizer"] = case.optimizer
    return result


def ratio(ours: Turns, other: Turns) -> float | None:
    """Return the median ratio of the throughputs, or None if either system completed no turn."""
    return _median_ratio(ours.rates, other.rates)


def _median_ratio(ours: Sequence[float], others: Sequence[float]) -> float | None:
    pairs = list(zip(ours, others, strict=False))
    return round(statistics.median(mine / theirs for mine, theirs in pairs), 3) if pairs else None


def ratios(ours: Turns, others: Sequence[Turns]) -> dict[str, float]:
    """Return the ratio to each other system, under the name that the documentation uses."""
    result = {}
    case = ours.system.case
    for other in others:
        same = other.system.name == ours.system.name
        against = f"replicas{ours.system.replicas}_vs_{other.system.replicas}" if same else f"vs_{other.system.name}"
        value = ratio(ours, other)
        if value is not None:
            result[f"{case.name}{ours.system.variant}_{against}"] = value
    return result
