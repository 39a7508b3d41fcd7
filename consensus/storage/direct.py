"""The real file system, for files that are synced as soon as they are written: they stay out of the page cache.

A log is hardly ever read, and finding pages for it, writing them back and reclaiming them can cost more CPU time than
all else that a server does with a block (docs/adr/0027). Invariants: a file holds the same bytes as an `OsFile` would,
and they are durable only after `datasync`; where direct IO is refused, the page cache is used. Must not know: formats.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import threading
from collections.abc import Iterator, Sequence

import numpy as np

from paramserver.consensus.core.interface import Payload
from paramserver.consensus.storage.filesystem import OsFile, OsFileSystem

SECTOR_BYTES = 4096
"""Direct IO needs offset, length and memory at multiples of this."""
STAGING_BYTES = 4 << 20
"""Written with one system call."""
SHORT_BYTES = 64 << 10
"""Copying so many takes less time than giving up the interpreter's lock and taking it back."""


class DirectFile(OsFile):
    """Whole sectors go straight to the disk. Other writes go through the page cache, and leave it at the next sync."""

    def __init__(self, descriptor: int, path: str) -> None:
        super().__init__(descriptor, path)
        self._direct = False
        """Whether the descriptor has O_DIRECT now. A second descriptor would be one more that can be missing."""
        self._refused = False
        self._cached = False
        """Whether something went into the page cache since the last sync."""

    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        if not self._refused and offset % SECTOR_BYTES == 0 and sum(map(len, buffers)) % SECTOR_BYTES == 0:
            try:
                self._set_direct(True)
                at = offset
                for piece in _staging.pieces(buffers):
                    at = self._write_all([piece], at)
                return
            except OSError as error:
                if error.errno != errno.EINVAL:
                    raise
                self._refused = True  # This file system has no direct IO, or larger sectors.
        self._set_direct(False)
        self._cached = True
        super().pwrite(buffers, offset)

    def pread(self, length: int, offset: int) -> bytes:
        self._set_direct(False)
        return super().pread(length, offset)

    def datasync(self) -> None:
        super().datasync()
        # A log that cannot be written directly stays cached: it would need new pages for every batch.
        if self._cached and not self._refused:
            self._cached = False
            with contextlib.suppress(OSError):  # It is only advice.
                os.posix_fadvise(self._descriptor, 0, 0, os.POSIX_FADV_DONTNEED)

    def _set_direct(self, direct: bool) -> None:
        if direct != self._direct:
            fcntl.fcntl(self._descriptor, fcntl.F_SETFL, os.O_DIRECT if direct else 0)
            self._direct = direct


class DirectFileSystem(OsFileSystem):
    file_type = DirectFile


class _Staging(threading.local):
    """Aligned memory of each thread that writes. Payloads lie anywhere, and between headers of any length."""

    def __init__(self) -> None:
        memory = mmap.mmap(-1, STAGING_BYTES, flags=mmap.MAP_PRIVATE)
        with contextlib.suppress(OSError):  # Huge pages reach the disk in fewer pieces, where the kernel has them.
            memory.madvise(mmap.MADV_HUGEPAGE)
        self._memory = memoryview(memory)

    def pieces(self, buffers: Sequence[Payload]) -> Iterator[memoryview]:
        """The same bytes, a piece at a time. Each is overwritten by the next."""
        memory, filled = self._memory, 0
        for buffer in buffers:
            rest = memoryview(buffer)
            while rest:
                part, rest = rest[: STAGING_BYTES - filled], rest[STAGING_BYTES - filled :]
                _copy(part, memory[filled : filled + len(part)])
                filled += len(part)
                if filled == STAGING_BYTES:
                    yield memory
                    filled = 0
        if filled:
            yield memory[:filled]


_staging = _Staging()


def _copy(source: memoryview, target: memoryview) -> None:
    if len(source) <= SHORT_BYTES:
        target[:] = source
    else:
        np.copyto(np.frombuffer(target, np.uint8), np.frombuffer(source, np.uint8))
