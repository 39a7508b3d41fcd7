"""Measures event loop lag, which shows whether votes and heartbeats are handled in time (C3 control-apart).

The samples are the delays of the consensus runtime's ticks, so measuring does not wake an idle server.
"""

from __future__ import annotations

import logging
import math
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Mapping
from itertools import accumulate

log = logging.getLogger(__name__)

INTERVAL_MS = 40
"""The least time between two samples. A busy server ticks more often than an idle one, which must not bias them."""
WINDOW_MS = 60_000
STEPS_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500)
"""The upper limits of the histogram's buckets."""
ALARM_MS = 150.0
"""A lag above this value is logged. It is half an election timeout."""
QUIET_MS = 60_000.0
"""After a line about lag, further delays are collected for this long, and then logged as one line."""


class LoopLag:
    """Samples the event loop's lag, and reports it as gauges and counters.

    The gauge `loop_lag_ms_max` covers the time since the server started. The gauges that end in `_1m` cover the last
    minute.

    The counters form a cumulative histogram. For example, `loop_lag_le_5_ms` counts the samples of at most 5 ms.
    `loop_lag_samples` counts all samples, and `loop_lag_total_ms` is their sum.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        self._now_s = now_s
        self._samples: deque[tuple[float, float]] = deque()
        """The time and the lag of each sample in the window, in milliseconds."""
        self._max_ms = 0.0
        self._total_ms = 0.0
        self._counts = [0] * (len(STEPS_MS) + 1)
        self._quiet_until_ms = -math.inf
        self._unlogged_ms: list[float] = []
        self.late_s = 0.0
        """The sum of the delays of all ticks, including those that are not sampled."""

    def sample(self, lag_ms: float) -> None:
        now_ms, lag_ms = self._now_s() * 1000, max(0.0, lag_ms)
        self.late_s += lag_ms / 1000
        if self._samples and now_ms - self._samples[-1][0] < INTERVAL_MS:
            return
        self._samples.append((now_ms, lag_ms))
        while now_ms - self._samples[0][0] > WINDOW_MS:
            self._samples.popleft()
        self._counts[bisect_left(STEPS_MS, lag_ms)] += 1
        self._max_ms = max(self._max_ms, lag_ms)
        self._total_ms += lag_ms
        self._log_delays(lag_ms, now_ms)

    def _log_delays(self, lag_ms: float, now_ms: float) -> None:
        """Log a first delay at once. A server that keeps pausing logs one line per QUIET_MS."""
        if lag_ms > ALARM_MS:
            self._unlogged_ms.append(lag_ms)
        if self._unlogged_ms and now_ms >= self._quiet_until_ms:
            count = len(self._unlogged_ms)
            others = f", the longest of {count} delays since the last such line" if count > 1 else ""
            log.warning("the event loop was %.0f ms late%s", max(self._unlogged_ms), others)
            self._quiet_until_ms, self._unlogged_ms = now_ms + QUIET_MS, []

    def gauges(self) -> Mapping[str, float]:
        samples = sorted(lag_ms for _, lag_ms in tuple(self._samples)) or [0.0]
        return {
            "loop_lag_ms_max": round(self._max_ms, 3),
            "loop_lag_ms_max_1m": round(samples[-1], 3),
            "loop_lag_ms_p50_1m": round(samples[len(samples) // 2], 3),
            "loop_lag_ms_p99_1m": round(samples[min(len(samples) - 1, len(samples) * 99 // 100)], 3),
            "loop_lag_ms_mean_1m": round(sum(samples) / len(samples), 3),
        }

    def counts(self) -> Mapping[str, int]:
        below = list(accumulate(self._counts))
        counts = {f"le_{step}_ms": count for step, count in zip(STEPS_MS, below, strict=False)}
        return {**counts, "samples": below[-1], "total_ms": round(self._total_ms)}
