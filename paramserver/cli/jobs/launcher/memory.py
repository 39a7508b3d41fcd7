"""Holds memory that outlives the workers, for the local copies of a `Run`.

The memory consists of anonymous files, which are empty until a worker fills them. Workers open them through /proc. The
kernel frees them when the launcher and its workers have exited, and the size of /dev/shm does not limit them.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os

SLOTS = 2
NOTE_BYTES_MAX = 1 << 16
_CLOSE_ON_EXEC = 1


def _anonymous_file() -> int:
    """Call the C library's `memfd_create`, because the module `os` lacks it in conda's Python."""
    descriptor: int = ctypes.CDLL(None, use_errno=True).memfd_create(b"paramserver-run", _CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


class WorkerMemory:
    """A note, in which runs report a step that they could not store, and `SLOTS` files for each of `workers`."""

    def __init__(self, workers: int) -> None:
        self._files: list[int] = []
        try:
            for _ in range(1 + SLOTS * workers):
                self._files.append(_anonymous_file())
        except OSError, AttributeError:  # The workers then make no local copies.
            self.close()
        self.paths = ",".join(f"/proc/{os.getpid()}/fd/{one}" for one in self._files)

    def notes(self) -> list[str]:
        with contextlib.suppress(IndexError, ValueError):
            return list(json.loads(os.pread(self._files[0], NOTE_BYTES_MAX, 0)).values())
        return []

    def close(self) -> None:
        while self._files:
            os.close(self._files.pop())
