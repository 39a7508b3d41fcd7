"""A temporary file that may grow to gigabytes on the disk that also holds a server's log.

Flushing or freeing that much data at once delays the log's fsync calls, which can cause a leader election. So the file
is flushed and freed a few megabytes at a time.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
import threading
import weakref
from pathlib import Path

SYNC_BYTES = 8 << 20
FREE_BYTES = 32 << 20


class ScratchFile:
    """An unnamed file in `directory` that is deleted with this object. Its methods raise OSError."""

    def __init__(self, directory: Path | None) -> None:
        with tempfile.TemporaryFile(dir=directory) as file:
            self.number = os.dup(file.fileno())
        self._unsynced = 0
        weakref.finalize(self, _release, self.number, os.getpid()).atexit = False

    def append(self, data: memoryview) -> None:
        self._unsynced += len(data)
        while len(data):
            data = data[os.write(self.number, data) :]
        if self._unsynced >= SYNC_BYTES:
            self._unsynced = 0
            os.fsync(self.number)


def _release(number: int, owner: int) -> None:
    # Shrink a large file gradually, but only in the process that created it. A forked child shares the file with its
    # parent and must leave it intact.
    if os.getpid() == owner and os.fstat(number).st_size > FREE_BYTES:
        # No thread can start while the interpreter exits. In that case, just close the file.
        with contextlib.suppress(RuntimeError):
            threading.Thread(target=_shrink, args=(number,), name="scratch file", daemon=False).start()
            return
    os.close(number)


def _shrink(number: int) -> None:
    with contextlib.suppress(OSError):
        for size in range(os.fstat(number).st_size, 0, -FREE_BYTES):
            os.ftruncate(number, size)
    os.close(number)
