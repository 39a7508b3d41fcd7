"""Computes how long a fault stalled training. The demo, chaos runs and benchmarks share this formula.

Timestamps are ascending seconds from one clock. A gap is the time between two consecutive timestamps.
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Iterable, Sequence
from itertools import pairwise
from statistics import median


def typical_s(times: Sequence[float]) -> float:
    """Return the median gap, or 0 if there are fewer than two timestamps."""
    lengths = [end - start for start, end in pairwise(times)]
    return median(lengths) if lengths else 0.0


def around(times: Sequence[float], start_s: float, limit_s: float) -> list[float]:
    """Return the lengths of the gaps that overlap the interval from `start_s` to `limit_s`."""
    first = max(0, bisect_left(times, start_s) - 1)
    found = []
    for begin, end in pairwise(times[first:]):
        if begin > limit_s:
            break
        if end >= start_s:
            found.append(end - begin)
    return found


def stall_ms(
    workers: Sequence[Sequence[float]],
    start_s: float,
    limit_s: float = math.inf,
    *,
    until_s: float = math.inf,
    usual_until_s: float = math.inf,
) -> float | None:
    """Return how long a fault stalled training, in milliseconds (the metric "F1 stall").

    A worker's stall is its longest gap in the window, minus its median gap. For example, a gap of 250 ms with a median
    of 10 ms is a stall of 240 ms.

    Args:
        workers: The times at which each worker completed its steps.
        start_s: The start of the window, usually the time of the fault.
        limit_s: The end of the window. A gap that overlaps the window counts with its full length.
        until_s: The time of the next fault. A gap is cut off there.
        usual_until_s: The median covers only the steps before this time.

    Returns:
        The longest stall of any worker. It is None if there are no workers, or if a worker has no gap in the window.
    """
    worst = 0.0
    for times in workers:
        if not times or times[-1] < start_s:
            return None
        seen = times if times[-1] < until_s else [*times[: bisect_left(times, until_s)], until_s]
        lengths = around(seen, start_s, limit_s)
        if not lengths:
            return None
        worst = max(worst, max(lengths) - typical_s(times[: bisect_left(times, usual_until_s)]))
    return worst * 1000.0 if workers else None


def stall_of_active_ms(workers: Iterable[Sequence[float]], start_s: float, limit_s: float = math.inf) -> float | None:
    """Return the `stall_ms` of the workers that have a gap in the window. The others may have finished before it."""
    return stall_ms([times for times in workers if around(times, start_s, limit_s)], start_s, limit_s)
