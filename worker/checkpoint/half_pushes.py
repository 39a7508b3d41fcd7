"""Adapts the half pushes of a checkpoint to the parts into which it is loaded (Y2 half-a-push).

A half push has reached only some parts of an asynchronous model's tables. If the loaded model has the same parts, each
keeps its clocks. Otherwise, all parts get each rank's lowest clock, so the rank repeats its push, and a record makes it
omit the rows that already have that push (`applied_rows.py`).

For example, two parts with the clocks (5, 3) and (4, 3) become one part with (4, 3). Rank 0 repeats its step 4, but
only for the rows of the second part.

Clocks per hash bucket would let the servers omit those rows, but would cost every push for a rare event. Repeating a
backup until it has no half push never ends if a worker has died.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from paramserver.model import clocks
from paramserver.numerics.tables.spec import TableSpec
from paramserver.worker.checkpoint.contents import Checkpoint
from paramserver.worker.checkpoint.tables import SavedTable
from paramserver.worker.tables.applied_rows import APPLIED_KEY, AppliedRows


def fitted(saved: Checkpoint, tables: Sequence[TableSpec], parts: int) -> Checkpoint:
    """Return the checkpoint as a model with these tables and this number of parts must load it."""
    saved_parts = clocks.parts_to_keep(saved.part_clocks)
    if not saved_parts or _division([one.spec for one in saved.tables], saved_parts) == _division(tables, parts):
        return saved
    lowest, applied = clocks.lowest(saved.part_clocks), applied_rows(saved)
    records = [one for one in saved.records if one.key != APPLIED_KEY]
    return replace(
        saved,
        part_clocks=(lowest,),
        tables=tuple(_rewound(one, saved.part_clocks, lowest) for one in saved.tables),
        records=(*records, *(rows.record(rank) for rank, rows in applied.items())),
    )


def applied_rows(saved: Checkpoint) -> dict[int, AppliedRows]:
    """Return, for each rank whose push only some rows have, those rows."""
    division = _division([one.spec for one in saved.tables], len(saved.part_clocks))
    earlier = {one.rank: AppliedRows.of(one) for one in saved.records if one.key == APPLIED_KEY}
    found = {}
    for rank, step in enumerate(clocks.lowest(saved.part_clocks)):
        ahead = [part for part, own in enumerate(saved.part_clocks) if own[rank] > step]
        # The model may have been loaded with this half push before, and saved again before the rank repeated it.
        known = earlier[rank].ranges if rank in earlier and earlier[rank].step == step else {}
        if ahead or known:
            ranges = {name: [*known.get(name, ()), *(own[part] for part in ahead)] for name, own in division.items()}
            found[rank] = AppliedRows(step, ranges)
    return found


def _division(tables: Sequence[TableSpec], parts: int) -> dict[str, list[tuple[int, int]]]:
    """Return the first and the end hash of each part of each table."""
    return {table.name: [_hashes(table, table.part(part, parts)) for part in range(parts)] for table in tables}


def _hashes(table: TableSpec, buckets: range) -> tuple[int, int]:
    return table.first_hash(buckets.start), table.first_hash(buckets.stop)


def _rewound(table: SavedTable, saved: Sequence[clocks.Clocks], lowest: clocks.Clocks) -> SavedTable:
    """Return the table without the half pushes in its counts. No row may be newer than its part."""
    updates = clocks.updates_of_part(table.updates, saved, lowest)
    return replace(table, updates=updates, last_step_max=sum(lowest))
