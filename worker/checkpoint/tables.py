"""Streams the embedding tables of a checkpoint between servers and files, without holding them in memory.

Each table has these arrays under the prefix `tables/NAME/`: `keys` (int64), `weights` (rows, dim), `last_step` (int64)
and `optimizer/SLOT`. A table with `admit_after` also has `admission_counts` (uint8). Rows are sorted by the hash of
their key, so the arrays do not depend on the number of Raft groups. The members of a shared table have their own
arrays and keys, in the order of the stored keys' hashes.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from paramserver.errors import CheckpointError, InvalidArgument
from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.keys import hashed, unhashed
from paramserver.numerics.tables.optimizers import RowOptimizer, retuned, slot_columns
from paramserver.numerics.tables.pages import PAGE_BYTES, STEP, Page
from paramserver.numerics.tables.spec import COUNTERS_PER_BLOCK, MEMBER_BITS, ROWS_MAX, TableSpec, described
from paramserver.numerics.types import FLOAT
from paramserver.worker.checkpoint.file_arrays import FileArray, Spool
from paramserver.worker.tables.arrays import check_names
from paramserver.worker.tables.names import place_of

TABLES = "tables/"
KEYS, WEIGHTS, LAST_STEP, COUNTS = "keys", "weights", "last_step", "admission_counts"
DIGESTS = "paramserver.digests"
"""The key of the tables' digests in the metadata of an export."""
SPECS = "paramserver.tables"
"""The key of the tables' specs, which define the rows that an export does not store."""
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


def saved_bytes(spec: TableSpec, rows: int) -> int:
    """Return the size of a table's arrays in a checkpoint."""
    counts = spec.filter_blocks * COUNTERS_PER_BLOCK if spec.counted else 0
    return rows * (2 * STEP.itemsize + spec.width * FLOAT.itemsize) + counts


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
    members: tuple[SavedTable, ...] = ()
    """For a shared table, the rows of each member under its own keys. `columns` then has only the admission counts."""
    last_step: int | None = None
    """If set, `pages` reports this as the last update of every row."""
    last_step_max: int | None = None
    """If set, `pages` reports no later update of a row."""
    overflowed_key: int | None = None
    """In a table that was read from a file, a key whose weights or optimizer state are not finite."""
    trained_with: RowOptimizer | None = None
    """If set, `pages` converts the rows from these hyperparameters to those of the stored table's spec."""

    @property
    def with_members(self) -> tuple[SavedTable, ...]:
        return (self, *self.members)

    @property
    def nbytes(self) -> int:
        return sum(array.nbytes for one in self.with_members for array in one.columns.values())

    def named(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return `columns` or `digests` keyed by the full array names that a file uses."""
        return {array_name(self.spec.name, column): value for column, value in values.items()}

    def pages(self, *, counts: bool = True, sort: bool = True) -> Iterator[Page]:
        """Yield the table in one or more pages. With `counts`, include the admission counts. Raises CheckpointError."""
        columns, size = self.columns, max(1, PAGE_BYTES // (16 + 4 * self.spec.width))

        empty = Page(
            np.empty(0, np.uint64), np.empty(0, STEP), np.empty((0, self.spec.width), FLOAT), updates=self.updates
        )
        yield empty
        for at, one in enumerate(self.members or (self,)):
            for start in range(0, len(one.columns.get(KEYS, ())), size):
                read = {name: array.read(start, start + size) for name, array in one.columns.items() if name != COUNTS}
                hashes = hashed(read[KEYS] + (at << MEMBER_BITS))
                values = np.concatenate([read[name] for name in _value_columns(self.spec)], axis=1)
                if one.trained_with is not None:
                    values = retuned(one.trained_with, self.spec.optimizer, values)
                if self.last_step is not None:
                    read[LAST_STEP][:] = self.last_step
                if self.last_step_max is not None:
                    read[LAST_STEP] = read[LAST_STEP].clip(max=self.last_step_max)
                order: Any = hashes.argsort() if sort else slice(None)
                yield Page(hashes[order], read[LAST_STEP][order], values[order], updates=self.updates)
        size = PAGE_BYTES // COUNTERS_PER_BLOCK
        for start in range(0, self.spec.filter_blocks if counts and COUNTS in columns else 0, size):
            yield replace(empty, first_block=start, blocks=columns[COUNTS].read(start, start + size))


@dataclass(frozen=True, slots=True)
class _Scattered(FileArray):
    """One member's rows in a temporary file. Each run is a pair of its first row in the file and its length."""

    runs: Sequence[tuple[int, int]]

    def read(self, start: int, stop: int) -> Any:
        whole, found = FileArray(self.file, 0, (1 << 62, *self.shape[1:]), self.dtype), []
        for first, count in self.runs:
            if start < count and stop > 0:
                found.append(whole.read(first + max(start, 0), first + min(stop, count)))
            start, stop = start - count, stop - count
        return np.concatenate(found or [whole.read(0, 0)])


def with_max_rows(
    spec: ModelSpec, max_rows: Mapping[str, int], *, rebucket: bool = False, at_least: bool = False
) -> ModelSpec:
    """Return the spec with the higher row limits in `max_rows`, which is keyed by table name.

    With `rebucket`, a table whose limit at least doubles gets as many hash buckets as a new table of that size. With
    `at_least`, a table keeps a limit that is higher already. Raises InvalidArgument.
    """
    if not isinstance(max_rows, Mapping):
        check_names("max_rows", max_rows, spec.tables)
    max_rows, tables = {place_of(name, spec.tables).spec.name: rows for name, rows in max_rows.items()}, []
    for table in spec.tables:
        if table.shared:
            own = {one.name: max_rows.get(one.name, one.max_rows) for one in table.members}
            separate = with_max_rows(replace(spec, tables=table.separate), own, at_least=at_least)
            members = tuple(one.member for one in separate.tables)
            max_rows.setdefault(table.name, max(table.max_rows, sum(one.max_rows for one in members)))
            table = replace(table, members=members)
        asked = described(table.dim, table.optimizer, max_rows=max_rows.get(table.name, table.max_rows))
        if asked.validate() or (asked.max_rows < table.max_rows and not at_least):
            expected = f"expected an integer from the table's current limit, {table.max_rows:,}, to {ROWS_MAX:,}"
            raise InvalidArgument(f"max_rows of table {table.name!r} is {asked.max_rows!r}", expected)
        # Each bucket has its own row limit. With more buckets that limit is lower, and the buckets fill less evenly.
        # Add buckets only if `max_rows` at least doubles, so that the existing rows still fit.
        more = rebucket and asked.max_rows >= 2 * table.max_rows
        rows = max(asked.max_rows, table.max_rows)
        tables.append(replace(table, max_rows=rows, buckets=max(table.buckets, asked.buckets * more)))
    return replace(spec, tables=tuple(tables))


async def spooled(
    spec: TableSpec, pages: AsyncIterator[Page], directory: Path, arrived: Callable[[int], None], *, weights_only: bool
) -> SavedTable:
    """Write pages, in ascending order, to temporary files in `directory`. Raises CheckpointError."""

    def append(page: Page) -> int:
        found: dict[str, Any] = {KEYS: unhashed(page.hashes), LAST_STEP: page.steps, COUNTS: page.blocks}
        found |= {name: page.values[:, columns] for name, columns in _value_columns(spec).items()}
        if spec.shared:
            numbers = (found[KEYS] >> MEMBER_BITS).clip(0, len(runs) - 1)
            found[KEYS] -= numbers << MEMBER_BITS
            order, first = numbers.argsort(kind="stable"), len(spools[KEYS].array())
            found |= {name: found[name][order] for name in spools if name != COUNTS}
            for own, count in zip(runs, np.bincount(numbers, minlength=len(runs)).tolist(), strict=True):
                own.append((first, count))
                first += count
        for name, spool in spools.items():
            spool.append(found[name])
        return sum(found[name].nbytes for name in spools)

    def member(own: TableSpec, at: Sequence[tuple[int, int]]) -> SavedTable:
        rows, arrays = (
            sum(count for _, count in at),
            {name: one.array() for name, one in spools.items() if name != COUNTS},
        )
        columns = {name: _Scattered(one.file, 0, (rows, *one.shape[1:]), one.dtype, at) for name, one in arrays.items()}
        return SavedTable(own, updates, columns, {name: one.digest() for name, one in columns.items()})

    forms, updates = _forms(spec), 0
    runs: list[list[tuple[int, int]]] = [[] for _ in spec.members]
    try:
        spools = {name: Spool(directory, *forms[name]) for name in ((KEYS, WEIGHTS) if weights_only else forms)}
        async for page in pages:
            updates = max(updates, page.updates)
            arrived(await asyncio.to_thread(append, page))
    except OSError as error:
        cause = f"the rows of table {spec.name!r} could not be written to {str(directory)!r}: {error.strerror or error}"
        raise CheckpointError(cause, "nothing was changed") from None
    members = (
        await asyncio.to_thread(lambda: tuple(map(member, spec.separate, runs, strict=False))) if spec.shared else ()
    )
    spools = {name: spool for name, spool in spools.items() if name == COUNTS or not members}
    digests = {name: spool.digest.hexdigest() for name, spool in spools.items()}
    return SavedTable(spec, updates, {name: spool.array() for name, spool in spools.items()}, digests, members)


def verified(
    spec: TableSpec,
    step: int,
    updates: Any,
    arrays: dict[str, Any],
    digests: Mapping[str, Any],
    *,
    number: int | None = None,
) -> SavedTable:
    """Remove a table's arrays from `arrays`, validate them, and return the table. `number` is that of a member."""
    if type(updates) is not int or not 0 <= updates <= step:
        raise CheckpointError(f"table {spec.name!r} has an invalid number of updates", _CORRUPT)
    columns: dict[str, FileArray] = {}
    for column, (row_shape, dtype) in _forms(spec).items():
        if (column != COUNTS and spec.shared) or (column == COUNTS and number is not None):
            continue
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
    if spec.shared:
        own = enumerate(spec.separate)
        return replace(
            table,
            members=tuple(verified(one, step, updates, arrays, digests, number=at) for at, one in own),
        )
    last = -1
    for page in (page for page in table.pages(sort=False) if len(page.hashes)):
        hashes = hashed(unhashed(page.hashes) + (number << MEMBER_BITS)) if number else page.hashes
        if int(hashes[0]) <= last or not (hashes[1:] > hashes[:-1]).all():
            raise CheckpointError(f"the keys of table {spec.name!r} are repeated or out of order", _CORRUPT)
        if not 0 <= page.steps.min() <= page.steps.max() <= step:
            raise CheckpointError(f"a row of table {spec.name!r} has an invalid step", _CORRUPT)
        if table.overflowed_key is None and not np.isfinite(page.values).all():
            key = unhashed(page.hashes)[np.isfinite(page.values).all(axis=1).argmin()]
            table = replace(table, overflowed_key=int(key))
        last = int(hashes[-1])
    return table
