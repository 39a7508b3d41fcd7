"""Selects the figures that the terminal, Markdown and HTML reports of a chaos run share."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from paramserver.lab.chaos.figures import distribution
from paramserver.lab.chaos.result import ChaosResult, Distribution, FaultResult, Stage

EXPENSIVE_SHOWN = 3
INCOMPLETE = "The run was interrupted, so its results are incomplete."


def stalls(values: Iterable[float | None]) -> Distribution:
    return meaningful(distribution(value for value in values if value is not None))


def meaningful(some: Distribution) -> Distribution:
    """Remove the percentiles that would only repeat the maximum, because there are too few samples."""
    return replace(some, p50=some.p50 if some.n > 1 else None, p99=some.p99 if some.n >= 100 else None)


def total(counts: Iterable[int | None]) -> int | None:
    """Add the counts that were measured. Return None if there are only unmeasured ones."""
    some = list(counts)
    return None if set(some) == {None} else sum(filter(None, some))


def identical(faults: Iterable[FaultResult | Stage]) -> bool | None:
    found = {one.bit_identical for one in faults}
    return False if False in found else None if None in found else True


def counts(result: ChaosResult) -> dict[str, int]:
    own = result.summary
    found = {"updates lost": own.lost, "updates applied twice": own.duplicated, "stale reads": own.stale_reads}
    found["faults that changed the weights"] = own.not_identical
    return {label: count for label, count in found.items() if count is not None}


def unchecked(result: ChaosResult) -> list[str]:
    return [f"Not checked: {what}, because {why}." for what, why in result.unchecked.items()]


def most_expensive(result: ChaosResult) -> list[str]:
    """Describe the kinds with the longest stalls, including their recovery. Hangs come first."""
    costs = []
    for one in result.faults:
        if one.hang:
            costs.append((float("inf"), one.kind, "training did not resume"))
        elif one.valid and one.stall_ms is not None:
            worst = max(one.stall_ms, one.recovery_stall_ms or 0.0)
            costs.append((worst, one.kind, f"stalled for {worst:,.0f} ms" + " in recovery" * (worst > one.stall_ms)))
    lines: dict[str, str] = {}
    for _, kind, text in sorted(costs, reverse=True):
        lines.setdefault(kind, f"{kind}: {text}")
    return list(lines.values())[:EXPENSIVE_SHOWN]


def replication(result: ChaosResult) -> dict[str, str]:
    """Return the figures about elections, lag and redundancy, by their label."""
    summary = result.summary
    times = {
        "largest lag without a fault": summary.lag_without_fault_ms,
        "largest lag": summary.lag_ms,
        "longest time until full redundancy": summary.redundancy_ms,
    }
    elections = summary.elections_without_fault
    return {"elections without a fault": "not measured" if elections is None else str(elections)} | {
        label: "not measured" if ms is None else f"{ms / 1000:.1f} s" for label, ms in times.items()
    }
