"""Measure how this node's own disk and CPU spend their time. This module decides nothing."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.runtime.policies.periods import RecentTotal
from paramserver.consensus.runtime.services import Services

CpuTimes: TypeAlias = Callable[[], tuple[float, float]]
"""Returns the milliseconds for which the event loop's thread has run, and has waited for a core or been throttled.

Both are 0 if the system does not report them.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Usage:
    """The last seconds. All fields but the rates are shares of that time."""

    disk_busy: float = 0.0
    """The log's entries waited for the disk. Entries count by their size, as in `followers.py`."""
    awaiting_snapshots: float = 0.0
    """The log's entries waited for a snapshot to make progress."""
    log_bytes_per_s: float = 0.0
    one_entry_bytes_per_s: float = 0.0
    """What a typical entry adds to that rate."""
    snapshot_bytes_per_s: float = 0.0
    """This includes the entries that the log copies, which also take the disk's time only to free old segments."""
    received_bytes_per_s: float = 0.0
    """The snapshots from peers, including those whose transfers the leaders have abandoned."""
    cpu_running: float = 0.0
    cpu_waiting: float = 0.0
    paused: float = 0.0
    """The event loop missed its ticks."""


class _Growth:
    """The recent growth of a counter."""

    def __init__(self, value: float = 0.0) -> None:
        self._value = value
        self._total = RecentTotal()

    def close(self, value: float) -> float:
        self._total.open, self._value = max(0.0, value - self._value), value
        return self._total.close()


class UsageMeter:
    def __init__(self, services: Services, cpu_times: CpuTimes) -> None:
        self._services = services
        self._cpu_times = cpu_times
        self.paused_ms = RecentTotal()
        self._running_ms, self._waiting_ms = map(_Growth, cpu_times())
        self._disk_busy_ms, self._awaiting_snapshots_ms = _Growth(), _Growth()
        self._log_bytes, self._snapshot_bytes, self._received_bytes = _Growth(), _Growth(), _Growth()
        self._entry_bytes, self._squared_entry_bytes = _Growth(), _Growth()

    def close_interval(self, window_ms: float) -> Usage:
        """Return the usage. `window_ms` is the length of the intervals that it covers."""
        writer, share = self._services.writer, self._services.share
        entry_bytes = self._entry_bytes.close(writer.entry_bytes)
        squared_bytes = self._squared_entry_bytes.close(writer.squared_entry_bytes)
        if entry_bytes:
            writer.typical_entry_bytes = max(1.0, squared_bytes / entry_bytes)

        def share_of(spent_ms: float) -> float:
            return min(1.0, spent_ms / window_ms)

        running_ms, waiting_ms = self._cpu_times()
        freeing_bytes = share.snapshot_bytes + writer.space.copied_bytes
        return Usage(
            disk_busy=share_of(self._disk_busy_ms.close(writer.backlog_ms)),
            awaiting_snapshots=share_of(self._awaiting_snapshots_ms.close(share.held_ms)),
            log_bytes_per_s=self._log_bytes.close(writer.durable_entry_bytes) * 1000 / window_ms,
            one_entry_bytes_per_s=writer.typical_entry_bytes * 1000 / window_ms,
            snapshot_bytes_per_s=self._snapshot_bytes.close(freeing_bytes) * 1000 / window_ms,
            received_bytes_per_s=self._received_bytes.close(share.received_bytes) * 1000 / window_ms,
            cpu_running=share_of(self._running_ms.close(running_ms)),
            cpu_waiting=share_of(self._waiting_ms.close(waiting_ms)),
            paused=share_of(self.paused_ms.close()),
        )
