"""Wrap a `FileSystem` so that calls wait when the process runs out of file descriptors.

A shortage of descriptors is temporary and is not a disk failure. A call that fails for this reason has had no effect,
so it is safe to retry until it succeeds.

Storage uses this wrapper wherever a thread may block, except when the write-ahead log creates a new segment file.
There, the log does not wait, but treats the shortage like a full disk. The log keeps a reserve file open for use on a
full disk, so it can still write votes.
"""

from __future__ import annotations

import time
from collections.abc import Callable

from paramserver.consensus.descriptors import is_shortage
from paramserver.consensus.storage.interface import File, FileSystem

PAUSE_S = 0.02


class PatientFileSystem:
    """A `FileSystem` that retries calls on another `FileSystem` until a file descriptor is available."""

    def __init__(self, filesystem: FileSystem) -> None:
        self._filesystem = filesystem

    def open(self, path: str, *, create: bool = False) -> File:
        return _waiting(lambda: self._filesystem.open(path, create=create))

    def exists(self, path: str) -> bool:
        return self._filesystem.exists(path)

    def listdir(self, path: str) -> list[str]:
        return _waiting(lambda: self._filesystem.listdir(path))

    def mkdir(self, path: str) -> None:
        _waiting(lambda: self._filesystem.mkdir(path))

    def rename(self, source: str, target: str) -> None:
        self._filesystem.rename(source, target)

    def unlink(self, path: str) -> None:
        self._filesystem.unlink(path)

    def sync_directory(self, path: str) -> None:
        _waiting(lambda: self._filesystem.sync_directory(path))

    def free_bytes(self, path: str) -> int:
        return self._filesystem.free_bytes(path)

    def total_bytes(self, path: str) -> int:
        return self._filesystem.total_bytes(path)

    def tree_bytes(self, path: str) -> int:
        return self._filesystem.tree_bytes(path)

    def boot_id(self) -> str:
        return _waiting(self._filesystem.boot_id)


def patient(filesystem: FileSystem) -> FileSystem:
    return filesystem if isinstance(filesystem, PatientFileSystem) else PatientFileSystem(filesystem)


def _waiting[T](call: Callable[[], T]) -> T:
    while True:
        try:
            return call()
        except OSError as error:
            if not is_shortage(error):
                raise
        time.sleep(PAUSE_S)
