"""Remembers which rows of a table hold NaN or infinity, for the alarm that names them (S26 no-silent-overflow).

An update never makes such a row finite again, so a row is forgotten only when it is removed.
"""

from __future__ import annotations

import numpy as np

from paramserver.common.listing import LISTED_MAX
from paramserver.numerics.tables.keys import HASH, Hashes, Positions
from paramserver.numerics.types import Flat


class OverflowedRows:
    """The rows that are not finite. It needs no memory until there is one, and then 9 bytes per row of the table."""

    def __init__(self) -> None:
        self.summary: tuple[int, Hashes] = 0, np.empty(0, HASH)
        """The number of such rows, and the hashes of a few. It is replaced atomically, so any thread may read it."""
        self._marked = np.zeros(0, np.bool_)
        self._hashes = np.zeros(0, HASH)

    def observe(self, rows: Positions, hashes: Hashes, values: Flat) -> None:
        """Mark those of these distinct rows whose `values` are not finite."""
        wrong = ~np.isfinite(values).all(axis=1)
        rows, hashes = rows[wrong], hashes[wrong]
        if (missing := int(rows.max(initial=-1)) + 1 - len(self._marked)) > 0:
            room = 0, max(missing, len(self._marked) // 2)
            self._marked, self._hashes = np.pad(self._marked, room), np.pad(self._hashes, room)
        new, (count, named) = ~self._marked[rows], self.summary
        self._marked[rows], self._hashes[rows] = True, hashes
        self.summary = count + int(new.sum()), np.concatenate([named, hashes[new]])[:LISTED_MAX]

    def forget(self, rows: Positions) -> None:
        if self.summary[0] and self._marked[known := rows[rows < len(self._marked)]].any():
            self._marked[known] = False
            marked = np.flatnonzero(self._marked)
            self.summary = len(marked), self._hashes[marked[:LISTED_MAX]]
