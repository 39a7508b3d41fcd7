"""The write-ahead log driven by a real `ThreadLogWriter`."""

import threading

from paramserver.consensus.runtime.threads.log_writer import ThreadLogWriter
from paramserver.consensus.storage.interface import File
from paramserver.consensus.storage.memory import MemoryFileSystem
from tests.unit.consensus.storage.logs import append, indexes, open_log, reopen, span


class SlowCreateDisk(MemoryFileSystem):
    """A disk on which creating a file blocks until `gate` is set, which simulates zeroing a large segment."""

    def __init__(self) -> None:
        super().__init__()
        self.gate, self.making = threading.Event(), threading.Event()
        self.gate.set()

    def open(self, path: str, *, create: bool = False) -> File:
        if create and not self.gate.is_set():
            self.making.set()
            self.gate.wait(100)
        return super().open(path, create=create)


def test_append_after_idle_does_not_wait_for_spare_segment() -> None:
    """An append completes while the creation of a spare segment is blocked. Waiting for it would make a leader treat
    its disk as stalled.
    """
    disk = SlowCreateDisk()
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
        for first in (1, 41):  # This exceeds one segment and uses up the spare.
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
    """An idle log finds no space for its empty batch. The writer must retry without a new append, because the leader
    rejects commands in this state.
    """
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
