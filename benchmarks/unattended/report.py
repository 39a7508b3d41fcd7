"""Summarizes a run."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import Any, TypeAlias

from benchmarks.unattended.scenarios import DESCRIPTIONS

Result: TypeAlias = dict[str, Any]


def spread(times_s: Sequence[float]) -> Result:
    return {"count": len(times_s), "median": round(median(times_s), 2), "longest": round(max(times_s), 2)}


def durations(completions_s: Sequence[float], pause_s: float) -> list[float]:
    """Return the time of each step but the first. It includes any restart of a worker, but not the pause."""
    return [later - earlier - pause_s for earlier, later in pairwise(completions_s)]


def lost_share(calm_s: Sequence[float], disturbed_s: Sequence[float], pause_s: float) -> float:
    """Return the share of the time under faults that the same steps would not have needed without them."""
    needed_s = len(disturbed_s) * (median(calm_s) + pause_s)
    return round(1 - needed_s / (sum(disturbed_s) + len(disturbed_s) * pause_s), 3)


def times_to_redundancy(faults: Sequence[Result]) -> Result:
    healed = [one for one in faults if one["redundant_after_s"] is not None]
    times_s = {kind: [one["redundant_after_s"] for one in healed if one["kind"] == kind] for kind in DESCRIPTIONS}
    return {kind: spread(found) for kind, found in times_s.items() if found}
