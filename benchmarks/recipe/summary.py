"""Summaries of samples."""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence


def summary(values: Sequence[float], worst: Callable[[Sequence[float]], float] = max) -> dict[str, float]:
    return {"samples": len(values), "median": rounded(statistics.median(values)), "worst": rounded(worst(values))}


def rounded(value: float) -> float:
    return float(f"{value:.4g}")
