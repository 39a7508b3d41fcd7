"""Selects the figures that the terminal, Markdown and HTML reports of a chaos run share."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from paramserver.common.listing import counted
from paramserver.lab.chaos.figures import distribution
from paramserver.lab.chaos.observed import SCRIPT
from paramserver.lab.chaos.result import NO_ERROR, ChaosResult, Distribution, FaultResult, Stage

EXPENSIVE_SHOWN = 3
INCOMPLETE = "The run was interrupted, so its results are incomplete."
SLOWED = "The script is short, so its steps were delayed. A stall can overlap such a delay, and then appears shorter."
PAUSE_MS_MIN = 10.0


def script_of(result: ChaosResult) -> str:
    """Return the command of the user's script, or "" for the built-in workloads."""
    return str(result.loads.get(SCRIPT, {}).get("command", ""))


def title(result: ChaosResult) -> str:
    return f"{script_of(result) or result.suite}, seed {result.seed}"


def cause(result: ChaosResult) -> str:
    """Return the main reason for the verdict, as the rest of a sentence that begins with the verdict."""
    faults = counted(result.summary.faults, "fault")
    if result.problems:
        return result.problems[0]
    if result.incomplete:
        return f"the run was interrupted after {faults}"
    if why := result.unchecked.get("weights"):
        return f"training survived {faults}, but the weights were not compared, because {why}"
    if not script_of(result):
        return f"nothing was lost in {faults}"
    restarts = sum(one.kind == "kill_worker" for one in result.faults)
    among = f"with {counted(restarts, 'restart')} of a worker" if restarts else "without a restart of a worker"
    steps = "" if result.compared_steps is None else f" at {counted(result.compared_steps, 'step')}"
    return f"the weights were bit-identical{steps}, through {faults} {among}"


def seen_as(faults: Sequence[FaultResult]) -> str:
    """Return what the workers noticed of these faults."""
    if not (valid := [one for one in faults if one.valid]):
        return "invalid"
    if hangs := sum(one.hang for one in valid):
        return "hang" if hangs == len(valid) else f"hang ({hangs} of {len(valid)})"
    if errors := sorted({one.error for one in valid if one.error != NO_ERROR}):
        return ", ".join(errors)
    longest_ms = max(max(one.stall_ms or 0.0, one.recovery_stall_ms or 0.0) for one in valid)
    return "a pause" if longest_ms >= PAUSE_MS_MIN else "nothing"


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
    both: list[FaultResult | Stage] = [*result.faults, *result.stages]
    found["reads that went back"] = total([None, *(one.went_back for one in both)])
    return {label: count for label, count in found.items() if count is not None}


def unchecked(result: ChaosResult) -> list[str]:
    """Return the limits of the result, without a reason that `cause` already gives."""
    stated = result.verdict == "unverified"
    limits = [(what, why) for what, why in result.unchecked.items() if not (stated and what == "weights")]
    slowed = bool(result.loads.get(SCRIPT, {}).get("slowed"))
    return [f"Not checked: {what}, because {why}." for what, why in limits] + [SLOWED] * slowed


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
