"""Computes confidence intervals of medians, without any assumption about the distribution of the values."""

from __future__ import annotations

import math
from collections.abc import Iterable
from dataclasses import dataclass
from statistics import median

RISK = 0.05
VALUES_MIN = 6
"""Even the range of five values misses the true median with a probability above RISK."""


@dataclass(frozen=True, slots=True)
class Estimate:
    """The median of `n` values, and an interval that contains the true median with a probability of at least 95%."""

    median: float
    n: int
    interval: tuple[float, float] | None

    @property
    def excludes_zero(self) -> bool:
        return self.interval is not None and not self.interval[0] <= 0 <= self.interval[1]


def estimate(values: Iterable[float]) -> Estimate | None:
    """Return None without values. The interval inverts the sign test, so it needs VALUES_MIN independent values."""
    if not (ordered := sorted(values)):
        return None
    count, rank, outcomes = len(ordered), 0, 1
    # `outcomes` of the 2**count equally likely outcomes have at most `rank` values below the true median.
    while 2 * outcomes / 2**count <= RISK:
        rank += 1
        outcomes += math.comb(count, rank)
    return Estimate(median(ordered), count, (ordered[rank - 1], ordered[-rank]) if rank else None)
