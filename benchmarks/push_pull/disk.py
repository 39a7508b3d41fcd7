"""A minimal write-ahead log, and the rate at which the disk writes and syncs it."""

from __future__ import annotations

import contextlib
import fcntl
import mmap
import os
import statistics
import tempfile
import time
from collections.abc import Sequence

import numpy as np

LOG_BYTES, BATCH_BYTES = 256 << 20, 8 << 20
PASSES = 3


def aligned(size: int) -> np.ndarray:
    """Return `size` bytes of float32 zeros, aligned for direct I/O."""
    return np.frombuffer(mmap.mmap(-1, size, mmap.MAP_PRIVATE), np.float32)


class Log:
    """Overwrites a file cyclically, as a server reuses its segments. It uses direct I/O where that is supported."""

    def __init__(self, descriptor: int, size: int = LOG_BYTES) -> None:
        self._descriptor, self._size, self._offset = descriptor, size, 0
        with contextlib.suppress(OSError):
            fcntl.fcntl(descriptor, fcntl.F_SETFL, os.O_DIRECT)

    def append(self, blocks: Sequence[np.ndarray]) -> None:
        """Write and sync the blocks."""
        written = os.pwritev(self._descriptor, [block.data for block in blocks], self._offset)
        if written < sum(block.nbytes for block in blocks):
            raise OSError("a write to the log was incomplete; free some space in the temporary directory")
        os.fdatasync(self._descriptor)
        self._offset = (self._offset + written) % self._size


def mb_per_s(size: int = LOG_BYTES) -> float:
    """Return the median rate of one writer in the temporary directory, which also holds the servers' data."""
    batch, rates = aligned(BATCH_BYTES), []
    np.random.default_rng(0).standard_normal(dtype=np.float32, out=batch)
    with tempfile.TemporaryFile() as file:
        log = Log(file.fileno(), size)
        for _ in range(1 + PASSES):
            began_s = time.perf_counter()
            for _ in range(size // BATCH_BYTES):
                log.append([batch])
            rates.append(size / 1e6 / (time.perf_counter() - began_s))
    return round(statistics.median(rates[1:]), 1)  # The first pass also allocates the file.
