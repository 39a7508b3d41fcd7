"""Counts the memory that a snapshot costs while it is written: buffers that the state no longer needs.

A snapshot borrows every block: its weights and those of the version before, which are never written again (R6
immutable-buffers), and its slots, which apply must not overwrite until the snapshot has them. A borrowed buffer costs
nothing while the state holds it too. It counts from the moment the state drops it (for the next version, or for slots
in new memory) until the block is written. Invariants: the count is exact; a returned block costs nothing, and may be
changed in place again. The thread that applies and the one that writes both call these methods, so each of them locks.
Must not know: versions, commands.
"""

from __future__ import annotations

import threading
from collections.abc import Iterable
from typing import TypeAlias

from paramserver.numerics.types import Flat

Lent: TypeAlias = Flat | memoryview


class CopyOnWriteCost:
    """Of one snapshot. Two snapshots never share one."""

    __slots__ = ("bytes", "closed", "lock", "peak_bytes")

    def __init__(self) -> None:
        self.lock = threading.Lock()
        self.bytes = 0
        self.peak_bytes = 0
        self.closed = False
        """The snapshot has ended, complete or not: nothing is borrowed any more."""

    def close(self) -> None:
        with self.lock:
            self.closed = True
            self.bytes = 0


class BorrowedBlock:
    """One block, borrowed."""

    __slots__ = ("_bytes", "_cost", "_shared", "returned")

    def __init__(self, cost: CopyOnWriteCost, buffers: Iterable[Lent]) -> None:
        self._cost = cost
        self._shared = {id(buffer): buffer.nbytes for buffer in buffers}
        """Id -> bytes of buffers that the state holds too. The snapshot keeps them alive, so their ids stay unique."""
        self._bytes = 0
        self.returned = False

    def would_cost(self, dropped: Iterable[Lent]) -> int:
        """How many more bytes it would cost if the state dropped these."""
        with self._cost.lock:
            if self.returned or self._cost.closed:
                return 0
            return sum(self._shared.get(key, 0) for key in {id(buffer) for buffer in dropped})

    def borrowed(self, buffers: Iterable[Lent]) -> bool:
        """Whether any of these must not be written to."""
        with self._cost.lock:
            if self.returned or self._cost.closed:
                return False
            return any(id(buffer) in self._shared for buffer in buffers)

    def dropped(self, buffers: Iterable[Lent]) -> None:
        """The state has dropped these."""
        with self._cost.lock:
            if self.returned or self._cost.closed:
                return
            for buffer in buffers:
                size = self._shared.pop(id(buffer), 0)
                self._bytes += size
                self._cost.bytes += size
            self._cost.peak_bytes = max(self._cost.peak_bytes, self._cost.bytes)

    def give_back(self) -> None:
        """The block is written."""
        with self._cost.lock:
            if not self.returned and not self._cost.closed:
                self._cost.bytes -= self._bytes
            self.returned = True
            self._shared.clear()
