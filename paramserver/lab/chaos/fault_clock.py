"""Removes a script's own pauses, such as validations, from the times on which stalls are measured (F6 own-time).

Subtracting the step times of a run without faults would not work. A periodic checkpoint falls on other steps there, and
the noise of a long validation exceeds most stalls.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable
from itertools import accumulate

Period = tuple[float, float]


class FaultClock:
    """A clock that stops while any worker pauses, because the other workers then wait for it and not for a fault.

    A stopped worker also reports a pause, so the clock always runs during the `forced` period.
    """

    def __init__(self, pauses: Iterable[Period], forced: Period = (0.0, 0.0)) -> None:
        merged: list[Period] = []
        for begin_s, end_s in sorted(part for pause in pauses for part in _outside(pause, forced)):
            if merged and begin_s <= merged[-1][1]:
                merged[-1] = merged[-1][0], max(merged[-1][1], end_s)
            else:
                merged.append((begin_s, end_s))
        self._pauses = merged
        self._begins_s = [begin_s for begin_s, _ in merged]
        self._before_s = [0.0, *accumulate(end_s - begin_s for begin_s, end_s in merged)]

    def __call__(self, time_s: float) -> float:
        """Convert a time of the real clock."""
        if (at := bisect_right(self._begins_s, time_s) - 1) < 0:
            return time_s
        begin_s, end_s = self._pauses[at]
        return begin_s - self._before_s[at] + max(0.0, time_s - end_s)


def _outside(pause: Period, forced: Period) -> list[Period]:
    parts = (pause[0], min(pause[1], forced[0])), (max(pause[0], forced[1]), pause[1])
    return [(begin_s, end_s) for begin_s, end_s in parts if begin_s < end_s]
