"""Wraps a real `FileSystem` and injects slow writes, a full disk and failed syncs.

Reads are never affected. A rejected write changes nothing. A failed sync is reported once, and the data that it should
have made durable stays in the kernel's page cache.
"""

from __future__ import annotations

import errno
import os
import threading
from collections import Counter
from collections.abc import Sequence

from paramserver.consensus.core.interface import Payload
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.consensus.storage.interface import File, FileSystem
from paramserver.consensus.storage.wal.segments import is_segment
from paramserver.server.fault_injection.volume import Volume, rate_limited

SLOW_MS_MAX = 60_000.0


class DiskFaults:
    """The active disk faults. The control thread changes them, and every thread that writes reads them."""

    def __init__(self, volume: Volume | None = None) -> None:
        self.volume = volume or Volume()
        self.usual_bytes_per_s = self.volume.bytes_per_s
        """The volume's rate without a fault, or 0 for no limit."""
        self.slow_ms = 0.0
        """The delay before each write, preallocation and sync."""
        self.full = False
        """Whether creating or extending a file fails with ENOSPC."""
        self.sync_errors = 0
        """The number of upcoming syncs of the log that will fail. A small file would merely be written again."""
        self.counts: Counter[str] = Counter()
        """How many times each kind of fault has occurred."""
        self._lock = threading.Lock()
        self._changed = threading.Event()

    def set(
        self,
        *,
        slow_ms: float | None = None,
        full: bool | None = None,
        sync_errors: int | None = None,
        bytes_per_s: float | None = None,
    ) -> None:
        """Change the settings that are not None, and wake all threads that `slow_ms` is delaying."""
        with self._lock:
            self.slow_ms = self.slow_ms if slow_ms is None else slow_ms
            self.full = self.full if full is None else full
            self.sync_errors = self.sync_errors if sync_errors is None else sync_errors
            self.volume.bytes_per_s = self.volume.bytes_per_s if bytes_per_s is None else bytes_per_s
            self._changed.set()
            self._changed = threading.Event()

    def before_write(self) -> None:
        changed = self._changed
        if self.slow_ms:
            self.counts["slow"] += 1
            changed.wait(self.slow_ms / 1000)

    def before_sync(self, path: str) -> None:
        self.before_write()
        with self._lock:
            if not self.sync_errors or not is_segment(os.path.basename(path)):
                return
            self.sync_errors -= 1
            self.counts["sync_errors"] += 1
        raise OSError(errno.EIO, "injected: the sync failed", path)

    def refuse_growth(self, path: str, count: int = 0) -> None:
        if self.full or (self.volume.capacity_bytes and not self.volume.allocate(count)):
            self.counts["full"] += 1
            raise OSError(errno.ENOSPC, "injected: no space left", path)


class FaultyFile:
    def __init__(self, file: File, path: str, faults: DiskFaults) -> None:
        self._file = file
        self._path = path
        self._faults = faults

    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        self._faults.before_write()
        if self._faults.full or self._faults.volume.capacity_bytes:
            self._grow_to(offset + sum(memoryview(one).nbytes for one in buffers))
        self._file.pwrite(buffers, offset)

    def _grow_to(self, length: int) -> None:
        if (more := length - self._file.size()) > 0:
            self._faults.refuse_growth(self._path, more)

    def pread(self, length: int, offset: int) -> bytes:
        return self._file.pread(length, offset)

    def size(self) -> int:
        return self._file.size()

    def preallocate(self, length: int, *, fill: bool = True) -> None:
        self._faults.before_write()
        self._grow_to(length)
        self._file.preallocate(length, fill=fill)

    def datasync(self) -> None:
        self._faults.before_sync(self._path)
        self._file.datasync()

    def close(self) -> None:
        self._file.close()


class FaultyFileSystem:
    """A `FileSystem` whose writes are subject to `faults`."""

    def __init__(self, filesystem: FileSystem, faults: DiskFaults) -> None:
        if isinstance(filesystem, OsFileSystem):
            filesystem.file_type = rate_limited(filesystem.file_type, faults.volume)
        self._filesystem: FileSystem = filesystem
        self._faults = faults

    def open(self, path: str, *, create: bool = False) -> File:
        if create and not self._filesystem.exists(path):
            self._faults.refuse_growth(path)
        return FaultyFile(self._filesystem.open(path, create=create), path, self._faults)

    def exists(self, path: str) -> bool:
        return self._filesystem.exists(path)

    def listdir(self, path: str) -> list[str]:
        return self._filesystem.listdir(path)

    def mkdir(self, path: str) -> None:
        if not self._filesystem.exists(path):
            self._faults.refuse_growth(path)
        self._filesystem.mkdir(path)

    def rename(self, source: str, target: str) -> None:
        self._filesystem.rename(source, target)

    def unlink(self, path: str) -> None:
        self._filesystem.unlink(path)

    def sync_directory(self, path: str) -> None:
        self._faults.before_write()
        self._filesystem.sync_directory(path)

    def free_bytes(self, path: str) -> int:
        if self._faults.full:
            return 0
        volume = self._faults.volume
        return volume.free_bytes() if volume.capacity_bytes else self._filesystem.free_bytes(path)

    def total_bytes(self, path: str) -> int:
        return self._faults.volume.capacity_bytes or self._filesystem.total_bytes(path)

    def tree_bytes(self, path: str) -> int:
        return self._filesystem.tree_bytes(path)

    def boot_id(self) -> str:
        return self._filesystem.boot_id()
