"""Counts the extra memory that a snapshot retains while it is being written.

A snapshot borrows each block's buffers instead of copying them. Weights are immutable (R6 immutable-buffers). Optimizer
arrays are normally updated in place, but the apply thread writes to new memory while they are borrowed.

A borrowed buffer needs no extra memory while the replica's state also uses it. When an update replaces the buffer, only
the snapshot keeps it alive. The buffer counts as extra memory from then until the snapshot has written its block. The
count is exact. Once a block is written, it needs no extra memory and may be updated in place again.

Both the apply thread and the snapshot's writer call these methods, so each method takes a lock.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import Any, TypeAlias

import numpy.typing as npt

Lent: TypeAlias = npt.NDArray[Any]


class CopyOnWriteCost:
    """The extra memory that one snapshot retains."""

    __slots__ = ("bytes", "closed", "lock", "peak_bytes")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.bytes = 0
        self.peak_bytes = 0
        self.closed = False
        """True once the snapshot has finished or failed. Nothing is borrowed after that."""

    def close(self) -> None:
        with self.lock:
            self.closed = True
            self.bytes = 0


class BorrowedBlock:
    """The buffers of one block that a snapshot has borrowed."""

    __slots__ = ("_bytes", "_cost", "_shared", "returned")

    def __init__(self, cost: CopyOnWriteCost, buffers: Iterable[Lent]) -> None:
        self._cost = cost
        self._shared = {id(buffer): buffer.nbytes for buffer in buffers}
        """The size of each borrowed buffer that the state still uses, keyed by `id`. The ids are unique because the
        snapshot keeps the buffers alive.
        """
        self._bytes = 0
        self.returned = False

    def would_cost(self, dropped: Iterable[Lent]) -> int:
        """Return how many more bytes the snapshot would retain if the state dropped these buffers."""
        with self._cost.lock:
            if self.returned or self._cost.closed:
                return 0
            return sum(self._shared.get(key, 0) for key in {id(buffer) for buffer in dropped})

    def borrowed(self, buffers: Iterable[Lent]) -> bool:
        """Return whether any of these buffers is borrowed, and so must not be overwritten."""
        with self._cost.lock:
            if self.returned or self._cost.closed:
                return False
            return any(id(buffer) in self._shared for buffer in buffers)

    def dropped(self, buffers: Iterable[Lent]) -> None:
        """Record that the state no longer uses these buffers."""
        with self._cost.lock:
            if self.returned or self._cost.closed:
                return
            for buffer in buffers:
                size = self._shared.pop(id(buffer), 0)
                self._bytes += size
                self._cost.bytes += size
            self._cost.peak_bytes = max(self._cost.peak_bytes, self._cost.bytes)

    def give_back(self) -> None:
        """Record that the snapshot has written this block."""
        with self._cost.lock:
            if not self.returned and not self._cost.closed:
                self._cost.bytes -= self._bytes
            self.returned = True
            self._shared.clear()
