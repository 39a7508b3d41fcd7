"""Calculates useful steps per minute for any time between failures, from the costs that one run has measured."""

from __future__ import annotations

import math
from collections.abc import Mapping

Costs = Mapping[str, float]
"""Seconds for a step without a checkpoint (`step_s`), for a checkpoint (`save_s`), and for a kill (`restart_s`).

The cost of a kill excludes the steps that are repeated.
"""

PERIODS_S = tuple(5 * 1.02**number for number in range(380))
"""Times between failures, from 5 s to about 2.5 hours."""


def ddp(costs: Costs, period_s: float) -> tuple[float, int]:
    """Return DDP's useful steps per minute at its best checkpoint interval, and that interval.

    A kill loses the steps since the last checkpoint, which are (interval - 1) / 2 on average.
    """

    def rate(interval: int) -> float:
        steps = (period_s - costs["restart_s"]) / (costs["step_s"] + costs["save_s"] / interval)
        return 60 * max(0.0, steps - (interval - 1) / 2) / period_s

    near = math.sqrt(2 * costs["save_s"] * period_s) / costs["step_s"]  # Young's formula
    best = max(range(1, math.ceil(2 * near) + 2), key=rate)
    return rate(best), best
