"""Estimates the share of time that training loses to failures, with replication and with restarts from checkpoints.

Failures are independent and arrive at a constant rate. All shares are relative to the same job on one server that
neither replicates nor fails.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import mean, median

from paramserver.lab.chaos.compare import measures
from paramserver.lab.chaos.compare.settings import Comparison, Setting
from paramserver.lab.chaos.result import FaultResult

DAY_S = 86_400.0
RATES = tuple(10 ** (tenth / 10) for tenth in range(-60, 61))
"""The failures per day among which `break_even` searches."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Assumptions:
    """What the user states about the job, because a chaos run cannot measure it.

    Attributes:
        failures_per_day: The rate of failures of all the job's machines together.
        checkpoint_s: The time for which a checkpoint blocks training.
        restart_s: The time from a failure until a restarted job, or a restarted worker, trains again.
    """

    failures_per_day: float
    checkpoint_s: float
    restart_s: float


@dataclass(frozen=True, slots=True)
class Replicated:
    """The measured costs of one setting.

    Attributes:
        failure_s: The mean time that one failure costs.
        step_share: The share of each step that replication takes, or None if it was not measured.
    """

    failure_s: float
    step_share: float | None

    def stalled(self, failures_per_day: float) -> float:
        """Return the share of time within a stall. Stalls may overlap."""
        return -math.expm1(-failures_per_day / DAY_S * self.failure_s)

    def lost(self, failures_per_day: float) -> float:
        return 1 - (1 - (self.step_share or 0.0)) * (1 - self.stalled(failures_per_day))


def replicated(comparison: Comparison, setting: Setting, assumed: Assumptions) -> Replicated | None:
    """Return None if `failure_s` does."""
    if (mean_s := failure_s(measures.faults(setting), assumed.restart_s)) is None:
        return None
    alone = comparison.unreplicated_for(setting)
    own, plain = measures.steps(setting), measures.steps(alone) if alone else {}
    shares = [1 - plain[seed] / own[seed] for seed in own.keys() & plain.keys()]
    return Replicated(mean_s, max(0.0, median(shares)) if shares else None)


def failure_s(faults: Sequence[FaultResult], restart_s: float) -> float | None:
    """Return the mean time that the valid faults cost, or None if there are none, or training did not resume after one.

    A killed worker must restart in either design, so it costs at least `restart_s`.
    """
    costs = []
    for one in faults:
        if one.valid and one.stall_ms is not None:
            stalled_s = (one.stall_ms + measures.later_ms(one)) / 1000
            costs.append(max(stalled_s, restart_s) if one.kind == "kill_worker" else stalled_s)
    return mean(costs) if costs and not any(one.hang for one in faults) else None


def checkpoint_interval_s(failures_per_day: float, assumed: Assumptions) -> float:
    """Return the training time between two checkpoints that minimizes `checkpoints_lost`."""
    rate = failures_per_day / DAY_S
    # The derivative of the loss is 0 where x = 1 - exp(-x - rate * checkpoint_s), with x = rate * interval.
    return _crossing(lambda x: x >= -math.expm1(-x - rate * assumed.checkpoint_s), 0.0, 1.0) / rate


def checkpoints_lost(failures_per_day: float, assumed: Assumptions, interval_s: float | None = None) -> float:
    """Return the share of time that checkpoints, restarts and repeated steps take, by default at the best interval.

    An interval and its checkpoint take exp(rate * restart) * (exp(rate * (interval + checkpoint)) - 1) / rate on
    average (Daly, "A higher order estimate of the optimum checkpoint interval for restart dumps", 2006).
    """
    rate, interval_s = failures_per_day / DAY_S, interval_s or checkpoint_interval_s(failures_per_day, assumed)
    attempt = rate * (interval_s + assumed.checkpoint_s)
    return 1 - rate * interval_s * math.exp(-rate * assumed.restart_s - attempt) / -math.expm1(-attempt)


def break_even(costs: Replicated, assumed: Assumptions) -> float:
    """Return the failures per day below which checkpoints lose less time. It is 0 if they never do, and inf if they
    always do.
    """

    def replication_wins(rate: float) -> bool:
        return costs.lost(rate) < checkpoints_lost(rate, assumed)

    at = next((at for at, rate in enumerate(RATES) if replication_wins(rate)), None)
    return math.inf if at is None else _crossing(replication_wins, RATES[at - 1], RATES[at]) if at else 0.0


def _crossing(holds: Callable[[float], bool], low: float, high: float) -> float:
    """Find by bisection where a condition begins to hold."""
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (low, middle) if holds(middle) else (middle, high)
    return high
