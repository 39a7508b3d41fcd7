"""Stores a row of zeros for each padding key, so that every reader of a table gets what the module uses.

Only the module knows its padding key. As a stored row, the key reaches lookups in any language, exports, checkpoints
and servers of older releases.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from paramserver.numerics.tables.spec import TableSpec
from paramserver.worker.adapters.pytorch.embedding.modules import TableModule
from paramserver.worker.api.model.model import Model
from paramserver.worker.types.consistency import LINEARIZABLE

log = logging.getLogger("paramserver")


def with_zero_rows(spec: TableSpec, given: Any, keys: Sequence[int]) -> Any:
    """Append a zero row for each key to a table's initial rows. It replaces an earlier row of that key."""
    zeros = np.array(keys), np.zeros((len(keys), spec.dim), np.float32)
    if given is None:
        return zeros
    return lambda: itertools.chain(given() if callable(given) else [given], [zeros])


def store_missing_zero_rows(model: Model, modules: Mapping[str, TableModule]) -> None:
    """Write the padding rows that a model lacks, because an older release or a script without padding created it.

    A stored row may have been trained, so it is never replaced. A full table raises, because its readers would get
    random values for the padding key.
    """
    padded = {name: np.array(module._padding_keys) for name, module in modules.items() if module._padding_keys}
    if not padded:
        return
    for name, rows in model.tables.lookup(padded, consistency=LINEARIZABLE).items():
        table, keys = model.tables[name], padded[name][rows.any(axis=1)]
        if not len(keys):
            continue
        stored = table.contains(keys)
        if not stored.all():
            table.write(keys[~stored], np.zeros((len(keys[~stored]), rows.shape[1]), np.float32))
        # Another rank may have written the zeros since the first lookup.
        if stored.any() and modules[name]._bag_padding and table.lookup(keys[stored], consistency=LINEARIZABLE).any():
            log.warning(
                "table %r stores a row for a padding key, which the collection ignores but other readers get; "
                "to replace it, call model.tables[%r].write() with zeros for the keys %s",
                *(name, name, keys[stored].tolist()),
            )
