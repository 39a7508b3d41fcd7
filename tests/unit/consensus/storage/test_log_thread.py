"""The log and the threads that drive it, together."""

import threading

from paramserver.consensus.runtime.threads import ThreadLogWriter
from paramserver.consensus.storage.interface import File
from paramserver.consensus.storage.memory import MemoryFileSystem
from tests.unit.consensus.storage.logs import append, indexes, open_log, reopen, span


class SlowToMake(MemoryFileSystem):
    """A disk on which a new file takes until `gate` is set: zeroing a segment is real work."""

    def __init__(self) -> None:
        super().__init__()
        self.gate, self.making = threading.Event(), threading.Event()
        self.gate.set()

    def open(self, path: str, *, create: bool = False) -> File:
        if create and not self.gate.is_set():
            self.making.set()
            self.gate.wait(100)
        return super().open(path, create=create)


def test_an_append_after_a_pause_does_not_wait_for_a_file_that_is_made_ready() -> None:
    """The thread of the log made spare files ready itself when nothing came for 100 ms, and waited for the thread whose
    work that is: appends stood still until a whole segment was zeroed, and leaders took their disk for stalled."""
    disk = SlowToMake()
    wal, _ = open_log(disk)
    idled, durable = threading.Event(), threading.Event()
    cover = wal.idle

    def idle() -> None:
        idled.set()
        cover()

    wal.idle = idle  # type: ignore[method-assign]
    writer = ThreadLogWriter(wal, lambda report: report(), idle_ms=20)
    disk.gate.clear()
    try:
        for first in (1, 41):  # More than a segment: the spare one is taken.
            writer.submit(append(1, first, first + 39, size=900), lambda: None)
        assert disk.making.wait(30)
        assert idled.wait(30)
        writer.submit(append(1, 81, 81), durable.set)
        assert durable.wait(30)
        assert not disk.gate.is_set()
    finally:
        disk.gate.set()
        assert writer.close()
    assert indexes(reopen(disk), 1) == span(1, 81)


def test_a_full_disk_clears_without_an_append() -> None:
    """The empty batch that an idle log writes finds no space. Leaders reject commands then, so no append follows."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    disk.faults.copy_on_write, disk.faults.capacity_bytes = True, 0
    blocked, cleared, cover = threading.Event(), threading.Event(), wal.idle

    def idle() -> None:
        cover()
        (blocked if wal._blocked else cleared).set()

    wal.idle = idle  # type: ignore[method-assign]
    writer = ThreadLogWriter(wal, lambda report: report(), idle_ms=1, full_retry_ms=5)
    try:
        assert blocked.wait(30)
        disk.faults.capacity_bytes = 1 << 40
        assert cleared.wait(30)
    finally:
        assert writer.close()
