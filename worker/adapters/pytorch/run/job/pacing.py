"""Decides when the next version is due, from what the earlier versions have cost. The caller supplies the time."""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Sequence

TIME_SHARE = 0.02
"""The share of the job's time that versions may cost."""
TIME_SHARE_AFTER_RESTART = 0.05
"""The share just after a restart, because failures often come in series. It then falls back to `TIME_SHARE`."""
LOCAL_PART = 0.9
"""The part of that time that goes to local copies, if the job makes them."""
BYTES_PER_DAY = 10**12
"""The most bytes of versions that each server logs per day, or that each machine writes to files."""
EARLY_VERSIONS = 3
"""A job that resumes from a durable version stores this many extra ones, at 1/8, 1/4 and 1/2 of the interval.

Its allocation may be shorter than the interval, and may end without a warning. It then keeps about half of its work.
"""
_DAY_S = 86_400
_SAMPLES, _NEGLIGIBLE = 5, 0.002


class Pacer:
    """Measures the cost of a version as the time by which its copy and its upload lengthen the steps.

    The upload's duration would be a poor measure, because most uploads barely slow a GPU down.
    """

    def __init__(self, machines: float = 1) -> None:
        """`machines` share the writing of each version. A set of servers that replicate each other counts as one."""
        self._bytes_per_s = BYTES_PER_DAY / _DAY_S * max(1.0, machines)
        self.pauses: deque[float] = deque(maxlen=_SAMPLES)
        """How long the last copies interrupted training, plus the delay from checking and sending them."""
        self._paused_at = 0.0
        self._steps: int | None = None
        """The number of steps since the last copy, until its work in the background has ended."""
        self._in_a_row = 0
        """The number of copies since the last step without such work, which is needed to measure their delay."""
        self._quiet: deque[float] = deque(maxlen=4 * _SAMPLES)
        """The durations of recent steps without an upload."""
        self._busy: list[float] | None = None
        """The durations of the steps since the current upload began, or None if there is no upload."""
        self.costs: deque[float] = deque(maxlen=_SAMPLES)
        self._last: float | None = None
        self._copied_at = self._pause_s = 0.0
        self._size = 0
        self._resumed_at: float | None = None
        self.stores_early = False
        """Whether the resumed job stores `EARLY_VERSIONS`."""
        self._settling: tuple[list[float], float] | None = None

    def resumed(
        self, now: float, size: int, costs: list[float], pauses: Sequence[float] = (), age_s: float = 0
    ) -> None:
        """Continue with the measurements of the previous job, whose newest durable version is `age_s` old."""
        self._copied_at, self._paused_at, self._resumed_at, self._size = now - age_s, now, now, size
        self.costs.extend(costs)
        self.pauses.extend(pauses)

    def step_ended(self, now: float, background_s: float | None = 0.0) -> None:
        """`background_s` is how long the last copy was checked and sent to the next machine, or None until then."""
        if self._steps is None or (background_s is not None and background_s <= _NEGLIGIBLE * (now - self._paused_at)):
            self._steps, self._in_a_row = None, 0
        elif background_s is None:
            self._steps += 1
        else:
            usual = (self._steps + 1) * statistics.median(self._quiet or [math.inf])
            self.pauses[-1] += min(max(0.0, now - self._paused_at - usual - self.pauses[-1]), background_s)
            self._steps = None
        if self._last is not None and (self._busy is not None or not self._in_a_row):
            (self._quiet if self._busy is None else self._busy).append(now - self._last)
        self._last = now
        if self._settling is not None and self._quiet:
            (steps, upload_s), self._settling = self._settling, None
            delay = sum(steps) - len(steps) * statistics.median(self._quiet)
            # An evaluation during the upload also lengthens a step, but a version cannot cost more than its duration.
            self.costs.append(min(max(delay, self._pause_s), self._pause_s + upload_s))

    def paused(self, now: float, pause_s: float) -> None:
        """Note any copy, whether or not it is uploaded."""
        self._paused_at, self._steps, self._in_a_row = now, 0, self._in_a_row + 1
        self.pauses.append(pause_s)

    def copied(self, now: float, pause_s: float, size: int, reserve_s: float = 0) -> None:
        """Note a copy whose upload begins. `reserve_s` of its pause went to new memory, which is needed only once."""
        pause_s, self._last = pause_s - reserve_s, self._last and self._last + reserve_s
        self._copied_at, self._pause_s, self._size, self._busy = now, pause_s, size, []

    def uploaded(self, seconds: float | None) -> None:
        """Note the end of the upload. `seconds` is its duration, or None if it failed."""
        if seconds is None:
            self._size = 0
        elif self._busy:
            self._settling = self._busy, seconds
        self._busy = None

    def stop_s(self, upload_s: float) -> float:
        """Estimate the time from a signal until its step is stored, from the duration of an upload."""
        return (statistics.median_low(self._quiet) if self._quiet else 0.0) + self._pause() + upload_s

    def due(self, now: float, *, local_copies: bool = False) -> bool:
        if self._busy is not None or self._settling is not None:
            return False
        cost = statistics.median_low(self.costs) if self.costs else self._pause_s
        # With local copies, an upload waits for the next of them, and is charged only for what it adds.
        if local_copies:
            interval = self._interval(now, max(0.0, cost - self._pause())) / (1 - LOCAL_PART)
            if not self.local_due(now):
                return False
        else:
            interval = self._interval(now, cost)
        interval = max(interval, self._size / self._bytes_per_s)
        if self.stores_early and self._resumed_at is not None:
            stored_s = max(0.0, self._copied_at - self._resumed_at)
            if now - self._resumed_at >= stored_s + max(stored_s, interval / 2**EARLY_VERSIONS):
                return True
        return now - self._copied_at >= interval

    def local_due(self, now: float) -> bool:
        ready = self._steps is None and self._in_a_row < _SAMPLES
        return ready and now - self._paused_at >= self._interval(now, self._pause()) / LOCAL_PART

    def _pause(self) -> float:
        # The first copy competes with the job's start, so its pause would postpone the second for too long.
        return statistics.median_low(self.pauses) / (4 if len(self.pauses) == 1 else 1) if self.pauses else 0.0

    def _interval(self, now: float, cost: float) -> float:
        if self._resumed_at is None:
            return cost / TIME_SHARE
        # Young's formula gives the best interval. The time since the restart estimates the time between failures.
        best = math.sqrt(2 * cost * (now - self._resumed_at))
        return min(cost / TIME_SHARE, max(best, cost / TIME_SHARE_AFTER_RESTART))
