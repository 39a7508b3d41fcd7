"""Decides whether the new keys of an update fit into a `RowStore`, before the update changes it (T14 full-tables).

The checks are ordered by cost. A table with room for all keys of the update needs no pass over them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import numpy as np

from paramserver.numerics.tables.batches import RowGradients
from paramserver.numerics.tables.keys import HASH, Hashes
from paramserver.server.shard.machine.tables.store.row_store import RowStore


def missing_rows(store: RowStore, steps: Sequence[Sequence[RowGradients]]) -> int:
    """Return how many rows the fullest bucket lacks for these steps, each of which is given in pieces.

    For one step, the result is positive exactly if `RowStore.apply` would drop a key. For several steps, it ignores
    admission and expiry, so they may fit although it is positive. Only the thread that changes the store may call this.
    """
    arrays, limit = store.arrays, store.spec.bucket_rows
    pieces = [piece for step in steps for piece in step]
    keys = sum([len(piece.hashes) for piece in pieces])
    if arrays.bucket_rows.item(arrays.bucket_rows.argmax()) + keys <= limit:  # `max` takes several times longer.
        return 0
    starts = _first_hashes(store.spec.buckets)
    rows = arrays.bucket_rows + sum(np.diff(piece.hashes.searchsorted(starts), append=len(piece)) for piece in pieces)
    if rows.max() <= limit:
        return 0
    hashes = np.concatenate([piece.hashes for piece in pieces])
    is_new = ~store.contains(hashes)
    new = hashes[is_new] if len(steps) == 1 else np.unique(hashes[is_new])
    missing = _beyond_limit(store, new)
    if missing and len(steps) == 1 and store.spec.counted:
        counts = np.concatenate([piece.counts for piece in pieces if piece.counts is not None])
        with store.lock:
            passed, (numbers, before) = store.filter.passes(new, counts[is_new], store.step, revised=store.revised)
            store.filter.blocks[numbers] = before
        missing = _beyond_limit(store, new[passed])
    return missing


def _beyond_limit(store: RowStore, new: Hashes) -> int:
    return max(0, int((store.arrays.bucket_rows + store.arrays.by_bucket(new)).max()) - store.spec.bucket_rows)


@cache
def _first_hashes(buckets: int) -> Hashes:
    return np.array([(bucket << 64) // buckets for bucket in range(buckets)], HASH)
