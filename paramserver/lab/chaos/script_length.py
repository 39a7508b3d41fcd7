"""Decides how long a user's script must train for the faults of a plan, and slows down a script that ends too soon.

Each step of such a script is delayed by `Stretch.seconds`, divided by the number of remaining steps. That number then
shrinks by a constant factor per second, so the script lasts even if the faults take several times as long as expected.
"""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.common.rehearsal import Stretch
from paramserver.lab.chaos.impact import DURING_STEPS_MIN
from paramserver.lab.chaos.plan import FaultPlan
from paramserver.lab.chaos.schedule import StagePlan
from paramserver.lab.scripts.script import Recording

FAULT_S = 6.0
"""The usual time to inject a fault and to recover from it, without the time for which it is held."""
STEPS_FACTOR = 4
"""A slowed script needs this many times the steps that the faults require, because most steps pass between those."""


def seconds_needed(plan: FaultPlan, stage: StagePlan) -> float:
    return plan.baseline_s + sum(FAULT_S + one.hold_s + one.rest_s for one in stage.faults)


def steps_needed(plan: FaultPlan, stages: Sequence[StagePlan]) -> int:
    faults = max(len(stage.faults) for stage in stages)
    return STEPS_FACTOR * (faults + 1) * (plan.margin + DURING_STEPS_MIN)


def stretch_for(plan: FaultPlan, stage: StagePlan, finished: Recording) -> Stretch:
    """Return the delays with which a script that has `finished` once lasts through a stage."""
    return Stretch({model: step for step, _, model in sorted(finished.trace)}, seconds_needed(plan, stage))


def too_short(plan: FaultPlan, stages: Sequence[StagePlan], finished: Recording) -> str:
    steps = steps_needed(plan, stages)
    if finished.steps >= steps:  # The delays were not enough, for example because the script has a time limit.
        seconds = 2 * max(seconds_needed(plan, stage) for stage in stages)
        return finished.too_short(f"{2 * finished.steps:,} steps and {seconds:.0f} s, or select fewer --kinds")
    return finished.too_short(f"{steps:,} steps, or select fewer --kinds")
