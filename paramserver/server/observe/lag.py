"""Measures event loop lag, which shows whether votes and heartbeats are handled in time (C3 control-apart).

A task sleeps for a fixed time and records how late it wakes up.
"""

from __future__ import annotations

import asyncio
import logging
import time
from bisect import bisect_left
from collections import deque
from collections.abc import Mapping
from itertools import accumulate

log = logging.getLogger(__name__)

INTERVAL_MS = 50
WINDOW = 1200
"""The number of samples that are kept, which covers one minute."""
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

    def __init__(self) -> None:
        self._samples: deque[float] = deque(maxlen=WINDOW)
        self._max_ms = 0.0
        self._total_ms = 0.0
        self._counts = [0] * (len(STEPS_MS) + 1)
        self._quiet_ms = 0.0
        """The time until the next line may be logged."""
        self._unlogged_ms: list[float] = []

    async def run(self) -> None:
        while True:
            begin = time.monotonic()
            await asyncio.sleep(INTERVAL_MS / 1000)
            self.sample((time.monotonic() - begin) * 1000 - INTERVAL_MS)

    def sample(self, lag_ms: float) -> None:
        lag_ms = max(0.0, lag_ms)
        self._samples.append(lag_ms)
        self._counts[bisect_left(STEPS_MS, lag_ms)] += 1
        self._max_ms = max(self._max_ms, lag_ms)
        self._total_ms += lag_ms
        self._log_delays(lag_ms)

    def _log_delays(self, lag_ms: float) -> None:
        """Log a first delay at once. A server that keeps pausing logs one line per QUIET_MS."""
        self._quiet_ms -= INTERVAL_MS + lag_ms
        if lag_ms > ALARM_MS:
            self._unlogged_ms.append(lag_ms)
        if self._unlogged_ms and self._quiet_ms <= 0:
            count = len(self._unlogged_ms)
            others = f", the longest of {count} delays since the last such line" if count > 1 else ""
            log.warning("the event loop was %.0f ms late%s", max(self._unlogged_ms), others)
            self._quiet_ms, self._unlogged_ms = QUIET_MS, []

    def gauges(self) -> Mapping[str, float]:
        samples = sorted(self._samples) or [0.0]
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
