"""Gives a simulated disk a write rate and a capacity. The log and the snapshots share both."""

from __future__ import annotations

from collections.abc import Callable

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.simulation.schedule import Scheduler


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskLimits:
    """The permanent limits of a node's disk. They are not faults, so healing keeps them."""

    bytes_per_s: int = 0
    """The write rate, or 0 for no limit."""
    volume_bytes: int = 1 << 62
    quota_bytes: int = 1 << 62
    """A limit that the file system does not report."""


class DiskQueue:
    """A disk that completes writes in the order of their arrival. `written_bytes` returns the total written so far."""

    def __init__(self, scheduler: Scheduler, bytes_per_s: int, written_bytes: Callable[[], int]) -> None:
        self._scheduler = scheduler
        self.bytes_per_s = bytes_per_s
        self.written_bytes = written_bytes
        self._queued_bytes = written_bytes()
        self._free_at_us = 0

    def wait_us(self) -> int:
        """Return the time until everything written so far has reached the disk."""
        if not self.bytes_per_s:
            return 0
        now_us, size = self._scheduler.now_us, self.written_bytes() - self._queued_bytes
        self._queued_bytes += size
        self._free_at_us = max(self._free_at_us, now_us) + size * 1_000_000 // self.bytes_per_s
        return self._free_at_us - now_us
