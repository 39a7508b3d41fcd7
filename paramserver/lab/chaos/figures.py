"""Computes unavailable time and percentiles from timestamps.

Timestamps are ascending seconds from one clock. A gap is the time between two consecutive timestamps. This module does
no I/O.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import pairwise
from statistics import linear_regression, median

from paramserver.lab.chaos.result import Distribution
from paramserver.lab.stalls import typical_s

TYPICAL_TIMES = 5
"""A gap counts as unavailable time if it is longer than this many median gaps. It must also be longer than
WRITES_LEAST_S for writes, or READS_LEAST_S for reads.
"""
WRITES_LEAST_S = 0.1
READS_LEAST_S = 0.25


def gaps(times: Sequence[float]) -> list[tuple[float, float]]:
    return list(pairwise(times))


def without_answer_ms(times: Sequence[float], start_s: float, end_s: float, least_s: float) -> float:
    """Return the milliseconds from `start_s` to `end_s` during which no response arrived.

    Only unusually long gaps count (see TYPICAL_TIMES), and the median gap is subtracted from each.
    """
    typical = typical_s(times)
    bound = max(least_s, TYPICAL_TIMES * typical)
    total = 0.0
    inside = [start_s, *[one for one in times if start_s <= one < end_s], end_s]
    before = times[bisect_left(times, start_s) - 1] if times and times[0] < start_s else start_s
    for number, (begin, end) in enumerate(pairwise(inside)):
        whole = end - (before if number == 0 else begin)
        if whole > bound:
            total += max(0.0, min(end - begin, whole - typical))
    return total * 1000.0


def percentile(values: Sequence[float], share: float) -> float | None:
    """Return the nearest-rank percentile for a `share` from 0 to 1, or None if there are no values."""
    ordered = sorted(values)
    return ordered[max(0, math.ceil(share * len(ordered)) - 1)] if ordered else None


def distribution(values: Iterable[float]) -> Distribution:
    some = [round(value, 2) for value in values]
    return Distribution(
        p50=round(median(some), 2) if some else None,
        p99=percentile(some, 0.99),
        max=max(some) if some else None,
        n=len(some),
    )


def slope(points: Sequence[tuple[float, float]]) -> float:
    """Return the slope of the least-squares line, or 0 if there are fewer than two distinct x values."""
    if len({x for x, _ in points}) < 2:
        return 0.0
    return linear_regression([x for x, _ in points], [y for _, y in points]).slope
