"""Summarizes a run, and formats stored results for `python -m tools.tables write`."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise
from statistics import median
from typing import Any, TypeAlias

from benchmarks.common.markdown import grid, sourced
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


def table(result: Result) -> str:
    def longest_step(kind: str, *, with_kill: bool) -> float | None:
        faults = [one for one in result["faults"] if one["kind"] == kind and (one["worker"] is not None) == with_kill]
        return max((one["longest_step_s"] for one in faults), default=None)

    head = ["Fault", "Count", "Time to full redundancy, s", "Worst", "Longest step, s"]
    kills = sum(one["worker"] is not None for one in result["faults"])
    rows = []
    for kind, times_s in result["time_to_redundancy_s"].items():
        rows.append([DESCRIPTIONS[kind], *times_s.values(), longest_step(kind, with_kill=False)])
        rows[-1] += [longest_step(kind, with_kill=True)] if kills else []
    summary = (
        f"The job ran {result['steps']} steps, and lost {result['machines_lost']} machines"
        f"{f' and {kills} worker processes' if kills else ''}. A step took {result['calm_step_s']['median']:.1f} s "
        f"before the first fault. The faults cost {result['lost_share']:.0%} of the training time."
    )
    return sourced([*grid(head + ["With a killed worker"] * bool(kills), rows), "", summary], result)
