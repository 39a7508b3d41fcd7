"""Reduces each run to one value per measure (F8 fair-rounds).

The faults and steps of one run share a cluster and a moment of the machine, so they are not independent samples. Only
the runs are.
"""

from __future__ import annotations

from collections.abc import Mapping
from statistics import median

from paramserver.lab.chaos.compare.intervals import Estimate, estimate
from paramserver.lab.chaos.compare.settings import Comparison, Setting
from paramserver.lab.chaos.observed import LARGE, SCRIPT
from paramserver.lab.chaos.result import ChaosResult, FaultResult
from paramserver.lab.chaos.targets import by_target

TIMED_LOADS = (SCRIPT, LARGE, "digits")
"""The step time of a run is that of the first of these workloads that it has."""

BySeed = Mapping[int, float]


def kinds(comparison: Comparison) -> list[str]:
    found = by_target(fault.kind for one in comparison.settings for fault in faults(one))
    return [kind for some in found.values() for kind in some]


def faults(setting: Setting, kind: str | None = None) -> list[FaultResult]:
    return [one for run in setting.runs.values() for one in run.faults if kind in (None, one.kind)]


def stall_samples(run: ChaosResult, kind: str) -> list[float]:
    return [one.stall_ms for one in run.faults if one.kind == kind and one.valid and one.stall_ms is not None]


def stalls(setting: Setting, kind: str) -> BySeed:
    """Return each run's median stall after this kind of fault."""
    return {seed: median(some) for seed, run in setting.runs.items() if (some := stall_samples(run, kind))}


def later_ms(fault: FaultResult) -> float:
    """Return the stall in the fault's recovery, or 0 if that is the fault's own stall, which lasted that long."""
    return 0.0 if fault.recovery_stall_ms == fault.stall_ms else fault.recovery_stall_ms or 0.0


def is_slowed(run: ChaosResult) -> bool:
    return bool(run.loads.get(SCRIPT, {}).get("slowed"))


def step_ms(run: ChaosResult) -> float | None:
    """Return the median step time without a fault, or None if the test itself has delayed all steps."""
    stage = next((one for one in run.stages if not one.proxied), None)
    if stage is None or is_slowed(run):
        return None
    return next((stage.undisturbed[load].p50 for load in TIMED_LOADS if load in stage.undisturbed), None)


def steps(setting: Setting) -> BySeed:
    return {seed: value for seed, run in setting.runs.items() if (value := step_ms(run))}


def difference(first: BySeed, second: BySeed) -> Estimate | None:
    """Estimate `second` minus `first`, from the runs that had the same seed, and therefore the same faults."""
    return estimate(second[seed] - first[seed] for seed in first.keys() & second.keys())
