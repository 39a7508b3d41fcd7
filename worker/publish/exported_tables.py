"""Converts embedding tables to the arrays of an export and back.

Each table is stored as `tables/NAME/keys` and `tables/NAME/weights`, as in a checkpoint. The export's description has
the tables' specs, which define the initial value of every other key.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any

import numpy as np

from paramserver.errors import NonFinite
from paramserver.numerics.tables.keys import hashed
from paramserver.numerics.tables.pages import STEP, Page
from paramserver.numerics.tables.spec import TableSpec
from paramserver.numerics.types import FLOAT
from paramserver.worker.checkpoint.tables import KEYS, WEIGHTS, array_name
from paramserver.worker.publish.contents import Array, NamedTensors
from paramserver.worker.publish.table_readers import TableCopy, TableReaders
from paramserver.worker.tables.names import places


def specs_of(tables: TableReaders) -> list[Any]:
    return [json.loads(one.spec.to_json()) for one in tables._stored.values()]


def arrays_of(tables: TableReaders) -> dict[str, tuple[str, Array]]:
    """Return the safetensors type and the values of each array. Raises NonFinite."""
    arrays: dict[str, tuple[str, Array]] = {}
    for name, table in tables.items():
        keys, rows = table.rows()
        if len(wrong := keys[~np.isfinite(rows).all(axis=1)]):
            hint = "nothing was written; delete or rewrite the rows that `paramserver health` names"
            raise NonFinite(f"table {name!r}: the row of key {wrong[0]} is not finite", hint, tensor=name)
        arrays |= {array_name(name, KEYS): ("I64", keys), array_name(name, WEIGHTS): ("F32", rows)}
    return arrays


def readers_of(specs: Sequence[Any], arrays: NamedTensors) -> tuple[TableReaders, set[str]]:
    """Return the tables, and the names of the arrays that they came from. Raises ValueError or KeyError."""
    stored = [TableSpec.from_json(json.dumps(one)) for one in specs]
    pages: dict[str, list[Page]] = {one.name: [] for one in stored}
    for name, place in places(stored).items():
        hashes = hashed(place.stored_keys(arrays[array_name(name, KEYS)]))
        rows = np.asarray(arrays[array_name(name, WEIGHTS)], FLOAT).reshape(len(hashes), place.spec.dim)
        pages[place.stored.name].append(Page(hashes, np.empty(0, STEP), rows))
    tables = TableReaders()
    tables._add({one.name: TableCopy(one)._after(pages[one.name]) for one in stored})
    return tables, {array_name(name, column) for name in tables for column in (KEYS, WEIGHTS)}
