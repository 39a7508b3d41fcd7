"""Calculates useful steps per minute for any time between failures, from the costs that one run has measured."""

from __future__ import annotations

import math
from collections.abc import Mapping

Costs = Mapping[str, float]
"""`step_s`: a step without a checkpoint. `save_s`: a checkpoint. `restart_s`: what a kill costs, apart from repeated
steps."""

PERIODS_S = tuple(5 * 1.02**number for number in range(380))
"""Times between failures, from 5 s to about 2.5 hours."""


def ours(costs: Costs, period_s: float) -> float:
    return 60 * max(0.0, 1 - costs["restart_s"] / period_s) / costs["step_s"]


def ddp(costs: Costs, period_s: float) -> tuple[float, int]:
    """DDP's rate at its best checkpoint interval, and that interval. A kill loses the steps since the last checkpoint:
    on average (interval - 1) / 2 complete steps."""

    def rate(interval: int) -> float:
        steps = (period_s - costs["restart_s"]) / (costs["step_s"] + costs["save_s"] / interval)
        return 60 * max(0.0, steps - (interval - 1) / 2) / period_s

    near = math.sqrt(2 * costs["save_s"] * period_s) / costs["step_s"]  # Young's formula
    best = max(range(1, math.ceil(2 * near) + 2), key=rate)
    return rate(best), best


def break_even_s(costs: Mapping[str, Costs]) -> float | None:
    """The longest time between failures at which paramserver is ahead: None if it never is, and infinity if it is
    even at the longest."""
    ahead = [one for one in PERIODS_S if ours(costs["paramserver"], one) > ddp(costs["DDP"], one)[0]]
    return None if not ahead else math.inf if ahead[-1] == PERIODS_S[-1] else ahead[-1]


def break_even_words(costs: Mapping[str, Costs]) -> str:
    seconds = break_even_s(costs)
    if seconds is None:
        return "DDP is ahead at every failure rate"
    if seconds == math.inf:
        return "paramserver is ahead at every failure rate"
    return f"paramserver is ahead when failures are less than {float(f'{seconds:.2g}'):,.0f} s apart"
