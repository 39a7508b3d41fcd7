"""Counts a job's restarts against `--max-restarts`, in total or within `--restart-window`."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable


class Restarts:
    def __init__(self, limit: int, window_s: float | None, clock: Callable[[], float] = time.monotonic) -> None:
        self._limit, self._window_s, self._clock = limit, window_s, clock
        self.total = 0
        self._times_s: deque[float] = deque(maxlen=limit)
        """When the newest restarts happened."""

    @property
    def counted(self) -> int:
        """The number of restarts that count against the limit now."""
        if self._window_s is None:
            return self.total
        since_s = self._clock() - self._window_s
        return sum(time_s > since_s for time_s in self._times_s)

    @property
    def exhausted(self) -> bool:
        return self.counted >= self._limit

    @property
    def limit(self) -> str:
        """The limit, for log lines."""
        return str(self._limit) if self._window_s is None else f"{self._limit} within {self._window_s:g} s"

    def add(self) -> None:
        self.advance_to(self.total + 1)

    def advance_to(self, total: int) -> None:
        """Learn the job's total from another launcher. Earlier restarts that were missed count as old ones."""
        if total > self.total:
            self.total = total
            self._times_s.append(self._clock())

    def __str__(self) -> str:
        return f"restart {self.counted} of {self.limit}"
