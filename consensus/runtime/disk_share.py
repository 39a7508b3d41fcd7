"""Give snapshots their share of a disk that the log would otherwise saturate (W9 log-fits-volume).

Training leaves a disk no spare time. While snapshots are being written, large appends therefore wait until the
snapshots have earned them. To the groups, the disk merely appears slower.

Invariants:

* The appends of each group keep their order.
* A vote or any other small append never waits here. It takes its group's earlier appends along.
* The log continues, slowly, even if a snapshot makes no progress.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from paramserver.consensus.runtime.interface import LogWriter
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.storage.interface import GroupAppend

LOG_PER_SNAPSHOT_BYTE_MAX = 2.0
"""Snapshots get at least a third of the disk, so that they finish before the next ones are due."""
WAIT_MS_MAX = 500


class DiskShare:
    """The queue in front of a node's log writer. `snapshotting` returns whether a snapshot is being written."""

    def __init__(self, writer: LogWriter, options: RuntimeOptions, snapshotting: Callable[[], bool]) -> None:
        self._writer = writer
        self._options = options
        self._snapshotting = snapshotting
        self.log_per_snapshot_byte = LOG_PER_SNAPSHOT_BYTE_MAX
        """The budget lowers this value on a small volume."""
        self.logged_bytes = self.snapshot_bytes = 0
        self.received_bytes = 0
        """The total size of the peers' snapshot chunks that have been written."""
        self.held_ms = 0
        """The total time for which appends have waited here."""
        self.waiting: deque[tuple[GroupAppend, Callable[[], None], int]] = deque()
        self._credit_bytes = options.burst_bytes
        self._waited_ms = 0

    def submit(self, append: GroupAppend, done: Callable[[], None]) -> None:
        """See `LogWriter.submit`."""
        size = append.payload_bytes
        if size > self._options.small_command_bytes:
            self.waiting.append((append, done, size))
            self._serve()
            return
        if self.waiting:
            earlier = [one for one in self.waiting if one[0].group == append.group]
            self.waiting = deque(one for one in self.waiting if one[0].group != append.group)
            for one in earlier:
                self._write(*one)
        self._write(append, done, size)

    def snapshot_grew(self, size: int) -> None:
        self.snapshot_bytes += size
        earned = round(size * min(self.log_per_snapshot_byte, LOG_PER_SNAPSHOT_BYTE_MAX))
        self._credit_bytes = min(self._credit_bytes + earned, self._options.burst_bytes)
        self._serve()

    def tick(self, elapsed_ms: int) -> None:
        if self.waiting:
            self._waited_ms += elapsed_ms
            self.held_ms += elapsed_ms
            self._serve()

    def _serve(self) -> None:
        while self.waiting and (self._credit_bytes > 0 or self._waited_ms >= WAIT_MS_MAX or not self._snapshotting()):
            self._waited_ms = 0
            self._write(*self.waiting.popleft())

    def _write(self, append: GroupAppend, done: Callable[[], None], size: int) -> None:
        burst_bytes = self._options.burst_bytes
        self._credit_bytes = max(self._credit_bytes - size, -4 * burst_bytes) if self._snapshotting() else burst_bytes
        self.logged_bytes += size
        self._writer.submit(append, done)
