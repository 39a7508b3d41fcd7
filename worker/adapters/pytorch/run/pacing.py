"""Decides when the next version is due, from what the earlier versions have cost. The caller supplies the time."""

from __future__ import annotations

import math
import statistics
from collections import deque

TIME_SHARE = 0.02
"""The share of the job's time that versions may cost."""
TIME_SHARE_AFTER_RESTART = 0.05
"""The share just after a restart, because failures often come in series. It then falls back to `TIME_SHARE`."""
BYTES_PER_DAY = 10**12
"""The most bytes of versions that each server logs per day."""
REPLICAS = 3
_DAY_S = 86_400
_SAMPLES = 5


class Pacer:
    """Measures the cost of a version as the time by which its copy and its upload lengthen the steps.

    The upload's duration would be a poor measure, because most uploads barely slow a GPU down.
    """

    def __init__(self, servers: int) -> None:
        self._bytes_per_s = BYTES_PER_DAY / _DAY_S * max(1.0, servers / REPLICAS)
        self._quiet: deque[float] = deque(maxlen=4 * _SAMPLES)
        """The durations of recent steps without an upload."""
        self._busy: list[float] | None = None
        """The durations of the steps since the current upload began, or None if there is no upload."""
        self.costs: deque[float] = deque(maxlen=_SAMPLES)
        self._last: float | None = None
        self._copied_at = self._pause_s = 0.0
        self._size = 0
        self._resumed_at: float | None = None
        self._settling: tuple[list[float], float] | None = None

    def resumed(self, now: float, size: int, costs: list[float]) -> None:
        """Continue with the measurements of the job that stored the restored version."""
        self._copied_at, self._resumed_at, self._size = now, now, size
        self.costs.extend(costs)

    def step_ended(self, now: float) -> None:
        if self._last is not None:
            (self._quiet if self._busy is None else self._busy).append(now - self._last)
        self._last = now
        if self._settling is not None and self._quiet:
            (steps, upload_s), self._settling = self._settling, None
            delay = sum(steps) - len(steps) * statistics.median(self._quiet)
            # An evaluation during the upload also lengthens a step, but a version cannot cost more than its duration.
            self.costs.append(min(max(delay, self._pause_s), self._pause_s + upload_s))

    def copied(self, now: float, pause_s: float, size: int) -> None:
        self._copied_at, self._pause_s, self._size, self._busy = now, pause_s, size, []

    def uploaded(self, seconds: float | None) -> None:
        """Note the end of the upload. `seconds` is its duration, or None if it failed."""
        if seconds is None:
            self._size = 0
        elif self._busy:
            self._settling = self._busy, seconds
        self._busy = None

    def due(self, now: float) -> bool:
        if self._busy is not None or self._settling is not None:
            return False
        cost = statistics.median_low(self.costs) if self.costs else self._pause_s
        interval = cost / TIME_SHARE
        if self._resumed_at is not None:
            # Young's formula gives the best interval. The time since the restart estimates the time between failures.
            best = math.sqrt(2 * cost * (now - self._resumed_at))
            interval = min(interval, max(best, cost / TIME_SHARE_AFTER_RESTART))
        return now - self._copied_at >= max(interval, self._size / self._bytes_per_s)
