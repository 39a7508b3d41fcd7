"""Provide a `FileSystem` that writes with direct I/O (`O_DIRECT`), bypassing the page cache.

It is meant for files that are synced immediately after each write, such as the log. The log is rarely read, so caching
it gains nothing. Caching is also expensive, because the kernel must allocate, write back and reclaim the pages. That
can cost more CPU time than all of the server's other work on the same data (docs/adr/0027).

A `DirectFile` stores the same bytes as an ordinary `OsFile`. In both, data is durable only after `datasync`. If the
file system rejects direct I/O, writes fall back to the page cache.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import threading
from collections.abc import Sequence

import numpy as np

from paramserver.consensus.buffers import LARGE_BYTES, address_of
from paramserver.consensus.core.interface import Payload
from paramserver.consensus.storage.filesystem import OsFile, OsFileSystem

SECTOR_BYTES = 4096
"""Direct I/O requires the file offset, the length and the memory address to be multiples of this size."""
STAGING_BYTES = 4 << 20
"""The size of each thread's aligned buffer, which is the most that is copied for one system call."""
SHORT_BYTES = 256 << 10
"""Buffers up to this size are copied with the GIL held, because that is faster than releasing and reacquiring it."""


class DirectFile(OsFile):
    """A file that writes whole sectors directly to disk.

    Unaligned writes go through the page cache, and their pages are evicted at the next sync.
    """

    def __init__(self, descriptor: int, path: str) -> None:
        super().__init__(descriptor, path)
        self._direct = False
        """Whether `O_DIRECT` is currently set.

        The file toggles the flag on one descriptor, because opening a second descriptor could fail.
        """
        self._refused = False
        self._cached = False
        """Whether any write has gone through the page cache since the last sync."""

    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        if not self._refused and offset % SECTOR_BYTES == 0 and sum(map(len, buffers)) % SECTOR_BYTES == 0:
            try:
                if not self._direct:
                    self._set_direct(True)
                self._write_sectors(buffers, offset)
                return
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                self._refused = True  # This file system does not support direct I/O, or it has larger sectors.
        self._set_direct(False)
        self._cached = True
        super().pwrite(buffers, offset)

    def _write_sectors(self, buffers: Sequence[Payload], offset: int) -> None:
        """Copy the buffers to aligned memory, and write them whenever that memory is full.

        If a large buffer has the same offset in a page as in a sector, its complete pages are written without a copy.
        """
        memory = _staging.memory
        pieces: list[Payload] = []
        start = end = 0  # The bytes `memory[start:end]` follow `pieces`.
        for buffer in buffers:
            rest = memoryview(buffer)
            if len(rest) >= LARGE_BYTES and (address_of(rest) - end) % SECTOR_BYTES == 0:
                first = -end % SECTOR_BYTES
                last = len(rest) - (len(rest) - first) % SECTOR_BYTES
                memory[end : end + first] = rest[:first]
                pieces += memory[start : end + first], rest[first:last]
                start = end = end + first
                rest = rest[last:]
            while rest:
                if end == STAGING_BYTES:
                    offset = self._write_all([*pieces, memory[start:end]], offset)
                    pieces, start, end = [], 0, 0
                part, rest = rest[: STAGING_BYTES - end], rest[STAGING_BYTES - end :]
                target = memory[end : end + len(part)]
                if len(part) <= SHORT_BYTES:
                    target[:] = part
                else:
                    np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(part, np.uint8))
                end += len(part)
        self._write_all([*pieces, memory[start:end]], offset)

    def pread(self, length: int, offset: int) -> bytes:
        self._set_direct(False)
        return super().pread(length, offset)

    def datasync(self) -> None:
        super().datasync()
        # If direct I/O is unsupported, keep the pages cached. Otherwise, every batch would have to allocate new pages.
        if self._cached and not self._refused:
            self._cached = False
            with contextlib.suppress(OSError):  # The call is only a hint, so a failure is harmless.
                os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def _set_direct(self, direct: bool) -> None:
        if direct != self._direct:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, os.O_DIRECT if direct else 0)
            self._direct = direct


class DirectFileSystem(OsFileSystem):
    file_type = DirectFile


class _Staging(threading.local):
    """A per-thread aligned buffer. Direct I/O needs it because payloads and record headers are not aligned."""

    def __init__(self) -> None:
        memory = mmap.mmap(-1, STAGING_BYTES, flags=mmap.MAP_PRIVATE)
        # Huge pages, if the kernel supports them, let a write reach the disk in fewer pieces.
        with contextlib.suppress(OSError):
            memory.madvise(mmap.MADV_HUGEPAGE)
        self.memory = memoryview(memory)


_staging = _Staging()
