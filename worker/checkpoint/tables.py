"""Streams the embedding tables of a checkpoint between servers and files, without holding them in memory.

Each table has these arrays under the prefix `tables/NAME/`: `keys` (int64), `weights` (rows, dim), `last_step` (int64)
and `optimizer/SLOT`. A table with `admit_after` also has `admission_counts` (uint8). Rows are sorted by the hash of
their key, so the arrays do not depend on the number of Raft groups.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.keys import hashed, unhashed
from paramserver.numerics.tables.optimizers import slot_columns
from paramserver.numerics.tables.pages import PAGE_BYTES, STEP, Page
from paramserver.numerics.tables.spec import COUNTERS_PER_BLOCK, ROWS_MAX, TableSpec, described
from paramserver.numerics.types import FLOAT
from paramserver.worker.checkpoint.file_arrays import FileArray, Spool
from paramserver.worker.errors import CheckpointError, InvalidArgument
from paramserver.worker.tables.arrays import check_names

TABLES = "tables/"
KEYS, WEIGHTS, LAST_STEP, COUNTS = "keys", "weights", "last_step", "admission_counts"
DIGESTS = "paramserver.digests"
"""The key of the tables' digests in the metadata of an export."""
_CORRUPT = "the file is corrupt"


def array_name(table: str, column: str) -> str:
    return f"{TABLES}{table}/{column}"


def _value_columns(spec: TableSpec) -> dict[str, slice]:
    slots = slot_columns(spec.optimizer, spec.dim)
    return {WEIGHTS: slice(0, spec.dim), **{f"optimizer/{name}": columns for name, columns in slots.items()}}


def _forms(spec: TableSpec) -> dict[str, tuple[tuple[int, ...], np.dtype[Any]]]:
    """Return the row shape and the dtype of each of the table's arrays."""
    forms: dict[str, tuple[tuple[int, ...], np.dtype[Any]]] = {KEYS: ((), STEP), LAST_STEP: ((), STEP)}
    forms |= {name: ((columns.stop - columns.start,), FLOAT) for name, columns in _value_columns(spec).items()}
    return forms | ({COUNTS: ((COUNTERS_PER_BLOCK,), np.dtype(np.uint8))} if spec.counted else {})


@dataclass(frozen=True, slots=True)
class SavedTable:
    """A table whose arrays are on disk.

    `columns` and `digests` are keyed by array name without the prefix `tables/NAME/`. An export has only keys and
    weights.
    """

    spec: TableSpec
    updates: int
    columns: Mapping[str, FileArray]
    digests: Mapping[str, str]

    @property
    def nbytes(self) -> int:
        return sum(array.nbytes for array in self.columns.values())

    def named(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return `columns` or `digests` keyed by the full array names that a file uses."""
        return {array_name(self.spec.name, column): value for column, value in values.items()}

    def pages(self, *, counts: bool = True) -> Iterator[Page]:
        """Yield the table in one or more pages. With `counts`, include the admission counts. Raises CheckpointError."""
        columns, size = self.columns, max(1, PAGE_BYTES // (16 + 4 * self.spec.width))

        def page(start: int, stop: int, **blocks: Any) -> Page:
            values = np.concatenate([columns[name].read(start, stop) for name in _value_columns(self.spec)], axis=1)
            keys, steps = columns[KEYS].read(start, stop), columns[LAST_STEP].read(start, stop)
            return Page(hashed(keys), steps, values, updates=self.updates, **blocks)

        for start in range(0, max(1, len(columns[KEYS])), size):
            yield page(start, start + size)
        size = PAGE_BYTES // COUNTERS_PER_BLOCK
        for start in range(0, self.spec.filter_blocks if counts else 0, size):
            yield page(0, 0, first_block=start, blocks=columns[COUNTS].read(start, start + size))


def with_max_rows(spec: ModelSpec, max_rows: Mapping[str, int], *, rebucket: bool = False) -> ModelSpec:
    """Return the spec with the higher row limits in `max_rows`, which is keyed by table name.

    With `rebucket`, a table whose limit at least doubles gets as many hash buckets as a new table of that size. Raises
    InvalidArgument.
    """
    check_names("max_rows", max_rows, spec.tables)
    tables = []
    for table in spec.tables:
        asked = described(table.dim, table.optimizer, max_rows=max_rows.get(table.name, table.max_rows))
        if asked.validate() or asked.max_rows < table.max_rows:
            expected = f"expected an integer from the table's current limit, {table.max_rows:,}, to {ROWS_MAX:,}"
            raise InvalidArgument(f"max_rows of table {table.name!r} is {asked.max_rows!r}", expected)
        # Each bucket has its own row limit. With more buckets that limit is lower, and the buckets fill less evenly.
        # Add buckets only if `max_rows` at least doubles, so that the existing rows still fit.
        more = rebucket and asked.max_rows >= 2 * table.max_rows
        tables.append(replace(table, max_rows=asked.max_rows, buckets=max(table.buckets, asked.buckets * more)))
    return replace(spec, tables=tuple(tables))


async def spooled(
    spec: TableSpec, pages: AsyncIterator[Page], directory: Path, arrived: Callable[[int], None], *, weights_only: bool
) -> SavedTable:
    """Write pages, in ascending order, to temporary files in `directory`. Raises CheckpointError."""

    def append(page: Page) -> int:
        found: dict[str, Any] = {KEYS: unhashed(page.hashes), LAST_STEP: page.steps, COUNTS: page.blocks}
        found |= {name: page.values[:, columns] for name, columns in _value_columns(spec).items()}
        for name, spool in spools.items():
            spool.append(found[name])
        return sum(found[name].nbytes for name in spools)

    forms, updates = _forms(spec), 0
    try:
        spools = {name: Spool(directory, *forms[name]) for name in ((KEYS, WEIGHTS) if weights_only else forms)}
        async for page in pages:
            updates = max(updates, page.updates)
            arrived(await asyncio.to_thread(append, page))
    except OSError as error:
        cause = f"the rows of table {spec.name!r} could not be written to {str(directory)!r}: {error.strerror or error}"
        raise CheckpointError(cause, "nothing was changed") from None
    digests = {name: spool.digest.hexdigest() for name, spool in spools.items()}
    return SavedTable(spec, updates, {name: spool.array() for name, spool in spools.items()}, digests)


def verified(
    spec: TableSpec, step: int, updates: Any, arrays: dict[str, Any], digests: Mapping[str, Any], *, finite: bool
) -> SavedTable:
    """Remove a table's arrays from `arrays`, validate them, and return the table. Raises CheckpointError."""
    if type(updates) is not int or not 0 <= updates <= step:
        raise CheckpointError(f"table {spec.name!r} has an invalid number of updates", _CORRUPT)
    columns: dict[str, FileArray] = {}
    for column, (row_shape, dtype) in _forms(spec).items():
        name = array_name(spec.name, column)
        if not isinstance(array := arrays.pop(name, None), FileArray):
            raise CheckpointError(f"array {name!r} is missing", "the file was truncated, or changed by another program")
        rows = spec.filter_blocks if column == COUNTS else (*columns.get(KEYS, array).shape, 0)[0]
        if (array.shape, array.dtype) != ((rows, *row_shape), dtype):
            received = f"{array.shape} {array.dtype.name}"
            raise CheckpointError(f"array {name!r}: expected {(rows, *row_shape)} {dtype.name}, received {received}")
        if array.digest() != digests.get(name):
            raise CheckpointError(f"array {name!r} has changed since it was saved: its digest differs", _CORRUPT)
        columns[column] = array
    table = SavedTable(spec, updates, columns, {column: digests[array_name(spec.name, column)] for column in columns})
    last = -1
    for page in (page for page in table.pages() if len(page.hashes)):
        if int(page.hashes[0]) <= last or not (page.hashes[1:] > page.hashes[:-1]).all():
            raise CheckpointError(f"the keys of table {spec.name!r} are repeated or out of order", _CORRUPT)
        if not 0 <= page.steps.min() <= page.steps.max() <= step:
            raise CheckpointError(f"a row of table {spec.name!r} has an invalid step", _CORRUPT)
        if finite and not np.isfinite(page.values).all():
            key = unhashed(page.hashes)[np.isfinite(page.values).all(axis=1).argmin()]
            hint = "only a model with non_finite=ALLOW accepts such values"
            raise CheckpointError(f"table {spec.name!r}: the row of key {key} is not finite", hint)
        last = int(page.hashes[-1])
    return table
