"""Detects that a client's initial rows were dropped, because another client opened the model without them.

A key without a row reads as its random initial value, so a sample of the given keys shows whether they were loaded.
"""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import numpy as np

from paramserver.errors import FailedPrecondition
from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.keys import HASH, Hashes, hashed, initial_rows, unhashed
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT, Flat
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.tables.arrays import pair_of
from paramserver.worker.tables.loading import InitialRows
from paramserver.worker.tables.lookup import RowReader
from paramserver.worker.types.consistency import LINEARIZABLE

SAMPLE_ROWS = 1024
_ADD = "to add them now, call model.tables[name].write(), or run paramserver table write"

log = logging.getLogger("paramserver")


async def check_rows_loaded(
    spec: ModelSpec,
    rows: InitialRows,
    reader: RowReader,
    aside: Callable[[Callable[[], Any]], Awaitable[Any]],
    *,
    loaded: bool,
) -> None:
    """Check that the initial rows were loaded.

    If they are missing and the model has not had its first step, raise FailedPrecondition. Once training has started,
    only log a warning. If the model was `loaded` from another generation, some rows may have been deleted before.
    """
    model, tables, read = spec.name, spec.tables, partial(reader.read, want=PullTarget(consistency=LINEARIZABLE))
    nothing = [np.empty(0, HASH)] * len(tables)
    trained = (await read(nothing)).version > 0
    for position, table in enumerate(tables):
        given = rows.get(table.name)
        if given is None or (trained and callable(given) and not getattr(given, "from_file", False)):
            continue  # After a restart, do not call the user's function, because it may read all rows.
        hashes, values = await aside(partial(_sample, table, given))
        found = await read([*nothing[:position], hashes, *nothing[position + 1 :]])
        missing = hashes[(found.rows[position] == initial_rows(table, hashes)).all(axis=1)]
        # A row can look missing although it was loaded. Training can evict it, or can bring it back to an initial value
        # of zero. A checkpoint does not record deletions, but a row that is still as given shows that they were loaded.
        if trained and (found.rows[position] == values).all(axis=1).any():
            continue
        expired = 0 < table.expire_after_steps <= found.version
        if expired or len(missing) <= (len(hashes) // 2 if loaded or (trained and not table.init_scale) else 0):
            continue
        cause = (
            f"table {table.name!r} of model {model!r} lacks initial_rows, such as that of key {unhashed(missing)[0]}, "
            "because the client that created the model did not pass them"
        )
        if not found.version and not loaded:
            raise FailedPrecondition(cause, f"pass the same initial_rows on every rank; {_ADD}")
        log.warning("%s, or they were deleted; %s", cause, _ADD)


def _sample(table: TableSpec, given: Any) -> tuple[Hashes, Flat]:
    """Return a sample of the rows that are neither zero nor their random initial values, sorted by hash."""
    chunk = next(iter(given()), None) if callable(given) else given
    if chunk is None:
        return np.empty(0, HASH), np.empty((0, table.dim), FLOAT)
    keys, rows = pair_of(table, chunk, "initial rows")
    stride = len(keys) // SAMPLE_ROWS + 1
    hashes, rows = hashed(keys[::stride]), rows[::stride]
    own = rows.any(axis=1) & (rows != initial_rows(table, hashes)).any(axis=1)
    hashes, first = np.unique(hashes[own], return_index=True)
    return hashes, rows[own][first]
