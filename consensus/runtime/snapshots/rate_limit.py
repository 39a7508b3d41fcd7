"""Limit the rate at which snapshots are written or sent.

The limit holds on average over any period longer than `BURST_MS`.
"""

from __future__ import annotations

BURST_MS = 100
"""After an idle period, the limiter allows a burst of at most this many milliseconds' worth of data."""


class RateLimit:
    """A rate limiter. Call `may` before processing a piece of data, and `took` afterwards.

    A rate of 0 means no limit.
    """

    __slots__ = ("_bytes_per_s", "_free_at_ms")

    def __init__(self, bytes_per_s: int) -> None:
        self._bytes_per_s = bytes_per_s
        self._free_at_ms = 0.0

    def may(self, now_ms: int) -> bool:
        return not self._bytes_per_s or now_ms >= self._free_at_ms

    def took(self, size: int, now_ms: int) -> None:
        if self._bytes_per_s:
            self._free_at_ms = max(self._free_at_ms, now_ms - BURST_MS) + 1000 * size / self._bytes_per_s
