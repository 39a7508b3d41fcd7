"""Finds the rows that expire in a step, and remembers recent evictions for readers that follow a table."""

from __future__ import annotations

from collections import deque

import numpy as np

from paramserver.numerics.tables.keys import Hashes, Positions
from paramserver.server.shard.machine.tables.store.arrays import FREE, RowArrays

_SCAN_STEPS = 64
_ENTRY_COST = 32
"""The memory overhead of one `EvictionLog` entry, in units of one hash."""


class Expiry:
    """Finds expired rows without scanning the table in every step.

    At least once per 64 steps, it scans all rows for those that could expire before the next scan. The timing of scans
    does not affect the results.
    """

    def __init__(self, arrays: RowArrays) -> None:
        self._arrays = arrays
        self._rows: Positions = np.empty(0, np.int32)
        self._steps = np.empty(0, np.int64)
        self._scanned_below = 0

    def forget(self) -> None:
        """Force a new scan, because rows or rules have changed since the last one."""
        self._scanned_below = 0

    def due(self, step: int) -> Positions:
        """Return the rows that expire at the end of `step`. The store measures a row's age in steps or in updates, and
        must call this each time that count advances.
        """
        after = self._arrays.spec.expire_after_steps
        oldest, steps = step - after, self._arrays.steps[: self._arrays.used]
        if oldest >= self._scanned_below:
            self._scanned_below = oldest + min(after, _SCAN_STEPS)
            old = np.flatnonzero(steps < self._scanned_below)
            old = old[steps[old] != FREE]
            self._rows = old[steps[old].argsort()].astype(np.int32)
            self._steps = steps[self._rows]
        count = self._steps.searchsorted(oldest, side="right")
        rows, unchanged = self._rows[:count], steps[self._rows[:count]] == self._steps[:count]
        self._rows, self._steps = self._rows[count:], self._steps[count:]
        return rows[unchanged]


class EvictionLog:
    """The keys that the most recent steps evicted, within a memory limit."""

    def __init__(self, capacity: int, first_step: int) -> None:
        self.entries: deque[tuple[int, Hashes]] = deque()
        self.first_step = first_step
        """The log is complete from this step on."""
        self._room = self._limit = 0
        self.reserve(capacity)

    def reserve(self, capacity: int) -> None:
        """Set the memory limit to suit a store of `capacity` rows."""
        limit = max(capacity // 8, 1 << 16)
        self._room, self._limit = self._room + limit - self._limit, limit

    def add(self, step: int, hashes: Hashes) -> None:
        self.entries.append((step, hashes))
        self._room -= len(hashes) + _ENTRY_COST
        while self._room < 0 and len(self.entries) > 1:
            dropped_step, dropped = self.entries.popleft()
            self._room += len(dropped) + _ENTRY_COST
            self.first_step = dropped_step + 1
