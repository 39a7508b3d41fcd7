"""Detects that a client's initial rows were dropped, because another client opened the model without them.

A key without a row reads as its random initial value, so a sample of the given keys shows whether they were loaded.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import Any

import numpy as np

from paramserver.model.spec import ModelSpec
from paramserver.numerics.tables.keys import HASH, Hashes, hashed, initial_rows, unhashed
from paramserver.numerics.tables.spec import TableSpec
from paramserver.worker.concurrency.user_threads import run_in_thread
from paramserver.worker.errors import FailedPrecondition
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.tables.arrays import pair_of
from paramserver.worker.tables.loading import InitialRows
from paramserver.worker.tables.lookup import RowReader
from paramserver.worker.types.consistency import LINEARIZABLE

SAMPLE_ROWS = 1024

log = logging.getLogger("paramserver")


async def check_rows_loaded(spec: ModelSpec, rows: InitialRows, reader: RowReader) -> None:
    """Check that the initial rows were loaded.

    If they are missing and the model has not had its first step, raise FailedPrecondition. Once training has started,
    only log a warning.
    """
    model, tables, read = spec.name, spec.tables, partial(reader.read, want=PullTarget(consistency=LINEARIZABLE))
    nothing = [np.empty(0, HASH)] * len(tables)
    trained = (await read(nothing)).version > 0
    for position, table in enumerate(tables):
        given = rows.get(table.name)
        if given is None or (trained and callable(given) and not getattr(given, "from_file", False)):
            continue  # After a restart, do not call the user's function, because it may read all rows.
        hashes = await run_in_thread(partial(_sample, table, given))
        found = await read([*nothing[:position], hashes, *nothing[position + 1 :]])
        missing = hashes[(found.rows[position] == initial_rows(table, hashes)).all(axis=1)]
        # A row can look missing although it was loaded. Training can evict it, or can bring it back to an initial value
        # of zero.
        expired = 0 < table.expire_after_steps <= found.version
        if expired or len(missing) <= (len(hashes) // 2 if found.version and not table.init_scale else 0):
            continue
        cause = (
            f"table {table.name!r} of model {model!r} lacks initial_rows, such as that of key {unhashed(missing)[0]}, "
            "because the client that created the model did not pass them"
        )
        hint = "delete the model, and pass the same initial_rows on every rank"
        if not found.version:
            raise FailedPrecondition(cause, hint)
        log.warning("%s; to start from these rows, %s", cause, hint)


def _sample(table: TableSpec, given: Any) -> Hashes:
    """Return the sorted hashes of a sample of keys whose rows are neither zero nor their random initial values."""
    chunk = next(iter(given()), None) if callable(given) else given
    if chunk is None:
        return np.empty(0, HASH)
    keys, rows = pair_of(table, chunk, "initial rows")
    stride = len(keys) // SAMPLE_ROWS + 1
    hashes, rows = hashed(keys[::stride]), rows[::stride]
    return np.unique(hashes[rows.any(axis=1) & (rows != initial_rows(table, hashes)).any(axis=1)])
