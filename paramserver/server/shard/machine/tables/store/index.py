"""Maps a key's hash to its row number, with a fixed-size hash table that uses linear probing.

A cell holds a row number plus one, or 0 if it is empty. No key value is therefore needed to mark empty cells. Removal
leaves no tombstones. Row numbers and the order of cells differ between replicas, so they must never affect a result.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from paramserver.numerics import kernels
from paramserver.numerics.tables.keys import GOLDEN, HASH, Hashes, Positions
from paramserver.server.shard.machine.tables.store.memory import reserved


class Index:
    """The hash table. This class is not thread-safe."""

    def __init__(self, capacity: int) -> None:
        self.hashes: Hashes = reserved((max(capacity, 1),), HASH)
        """The hash of each row. The caller must write a row's hash here before it calls `add`."""
        self.cells: Positions = reserved((capacity + capacity // 2 + 2,), np.int32)

    def find(self, hashes: Hashes) -> Positions:
        """Return the row number of each hash, or -1 if it has no row."""
        if kernels.native is None:
            return self.cells.take(self._cells_of(hashes)) - np.int32(1)
        rows = np.empty(len(hashes), np.int32)
        kernels.native.rows_find(self.cells, self.hashes, hashes, rows)
        return rows

    def add(self, rows: Positions) -> None:
        """Insert rows whose hashes are distinct and not in the index."""
        if kernels.native is not None:
            kernels.native.rows_add(self.cells, self.hashes, rows)
            return
        cells, entries = self._homes(self.hashes.take(rows)), rows + np.int32(1)
        while len(entries):
            free = self.cells.take(cells) == 0
            self.cells[cells[free]] = entries[free]  # If several rows compete for a cell, one of them wins.
            lost = self.cells.take(cells) != entries
            cells, entries = self._after(cells[lost]), entries[lost]

    def remove(self, rows: Positions) -> None:
        """Remove distinct rows that are in the index."""
        cells = self._cells_of(self.hashes.take(rows))
        self.cells[cells] = 0
        # An empty cell would end the search for the entries after it, so those entries are inserted again.
        displaced = [np.empty(0, np.int32)]
        while len(cells):
            cells = self._after(cells)
            cells = cells[self.cells.take(cells) != 0]
            displaced.append(self.cells.take(cells) - np.int32(1))
            self.cells[cells] = 0
        self.add(np.concatenate(displaced))

    def _cells_of(self, hashes: Hashes) -> npt.NDArray[np.int64]:
        """Return the cell that holds each hash, or the empty cell at which its search ends."""
        result = cells = self._homes(hashes)
        left = np.arange(len(hashes))
        while len(left):
            entries = self.cells.take(cells)
            other = np.flatnonzero((entries != 0) & (self.hashes.take(entries - 1) != hashes))
            left, hashes, cells = left[other], hashes[other], self._after(cells[other])
            result[left] = cells
        return result

    def _homes(self, hashes: Hashes) -> npt.NDArray[np.int64]:
        # The top bits of a hash select the data group, so they are similar for all keys in this index. Mix in the other
        # bits before choosing a cell.
        top = (hashes * GOLDEN) >> np.uint64(32)
        return ((top * np.uint64(len(self.cells))) >> np.uint64(32)).view(np.int64)

    def _after(self, cells: npt.NDArray[np.int64]) -> npt.NDArray[np.int64]:
        cells = cells + 1
        cells[cells == len(self.cells)] = 0
        return cells
