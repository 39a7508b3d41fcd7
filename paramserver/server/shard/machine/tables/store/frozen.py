"""Preserves a table's rows as they were at one moment, while training updates them in place.

The store calls `keep` before every change of a row. The first such call copies the row. Rows are copied individually.
Copying chunks of rows would not help, because one step touches nearly every chunk.

Readers take no lock. A reader first reads rows from the live arrays. If a row has a copy, the reader then uses the copy
instead. This is safe because a row that changed during the read was copied before the change.
"""

from __future__ import annotations

import mmap
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.common.scratch_file import ScratchFile
from paramserver.numerics.tables.keys import HASH, Hashes, Positions, as_items, taken
from paramserver.numerics.tables.pages import STEP
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.machine.tables.store.arrays import RowArrays
from paramserver.server.shard.machine.tables.store.memory import reserved
from paramserver.server.shard.machine.tables.store.state import OldRows

MEMORY_BYTES = 64 << 20
"""The memory for copied rows. Further copies go to a temporary file."""


class FrozenRows:
    """The rows at one moment. Only one thread at a time may call `keep`, but any thread may read.

    The last `extra` row numbers have no live row. The caller must fill them with `put`.
    """

    def __init__(self, live: RowArrays, spill: Path | None, extra: int = 0) -> None:
        self.used = used = live.used + extra
        self._extra = extra
        self._live = live
        self._spill = spill
        self._row_bytes = 4 * live.spec.width
        self._places: Positions = reserved((used,), np.int32)
        """For each row number, 1 plus the position of the row's copy, or 0 if it has no copy."""
        self._hashes: Hashes = reserved((used,), HASH)
        self._steps: npt.NDArray[np.int64] = reserved((used,), STEP)
        in_memory = used if spill is None else min(used, MEMORY_BYTES // self._row_bytes)
        self._values: Flat = reserved((in_memory, live.spec.width), FLOAT)
        self._file: ScratchFile | None = None
        self.kept = 0

    def keep(self, rows: Positions, from_hash: int) -> None:
        """Copy the rows that have no copy yet, except those whose hash is below `from_hash`. Raises OSError."""
        rows = rows[(rows >= 0) & (rows < self.used)]
        rows = rows[self._places.take(rows) == 0]
        hashes = self._live.hashes.take(rows)
        if from_hash:
            wanted = hashes >= np.uint64(from_hash)
            rows, hashes = rows[wanted], hashes[wanted]
        start, stop = self.kept, self.kept + len(rows)
        self._hashes[start:stop], self._steps[start:stop] = hashes, self._live.steps.take(rows)
        room = self._values[start:stop]
        taken(self._live.values, rows[: len(room)], room)
        if len(room) < len(rows):
            self._append(taken(self._live.values, rows[len(room) :]))
        self.kept = stop
        self._places[rows] = np.arange(start + 1, stop + 1, dtype=np.int32)

    def put(self, old: OldRows) -> None:
        """Store `old` as the copies of its rows, so that readers see them as of the previous step.

        The object must have been created with `spill=None`, so that all copies fit in memory.
        """
        stored = old.rows >= 0
        part = slice(self.kept, self.kept + int(np.count_nonzero(stored)))
        self._hashes[part], self._steps[part] = old.hashes[stored], old.steps[stored]
        self._values[part] = old.values[stored]
        self._places[old.rows[stored]] = np.arange(part.start + 1, part.stop + 1, dtype=np.int32)
        self.kept = part.stop

    def _append(self, values: Flat) -> None:
        if self._file is None:
            self._file = ScratchFile(self._spill)
        self._file.append(values.reshape(-1).view(np.uint8).data)

    def keys(self, rows: Positions | slice) -> tuple[Hashes, npt.NDArray[np.int64]]:
        """Return the hashes and steps of these rows."""
        live = self._live_rows(rows)
        hashes, steps = self._live.hashes[live].copy(), self._live.steps[live].copy()
        changed, places = self._changed(rows)
        hashes[changed], steps[changed] = self._hashes[places], self._steps[places]
        return hashes, steps

    def values(self, rows: Positions) -> Flat:
        """Return the weights and optimizer state of these rows."""
        values = taken(self._live.values, self._live_rows(rows))
        changed, places = self._changed(rows)
        near = places < len(self._values)
        as_items(values)[changed[near]] = as_items(self._values)[places[near]]
        if not near.all():
            assert self._file is not None
            far = places[~near] - len(self._values)
            size = (int(far.max()) + 1) * self._row_bytes
            with mmap.mmap(self._file.number, size, access=mmap.ACCESS_READ) as mapping:
                as_items(values)[changed[~near]] = np.frombuffer(mapping, f"V{self._row_bytes}")[far]
        return values

    def _live_rows(self, rows: Any) -> Any:
        """Replace each extra row number with that of any live row. The reader then overwrites it with the copy."""
        if not self._extra:
            return rows
        numbers = np.arange(rows.start, rows.stop, dtype=np.int32) if isinstance(rows, slice) else rows
        return np.minimum(numbers, len(self._live.hashes) - 1)

    def _changed(self, rows: Positions | slice) -> tuple[npt.NDArray[np.intp], Positions]:
        places = self._places[rows].copy()
        changed = np.flatnonzero(places)
        return changed, places[changed] - np.int32(1)
