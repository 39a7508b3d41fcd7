"""A table finds its rows that are not finite, with and without the C extension (S26 no-silent-overflow)."""

import io
from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.numerics import kernels
from paramserver.numerics.tables.batches import RowGradients
from paramserver.numerics.tables.keys import hashed, unhashed
from paramserver.numerics.tables.pages import Page
from paramserver.server.shard.machine.tables.store import snapshots
from paramserver.server.shard.machine.tables.store.row_store import RowStore


@pytest.fixture(params=["extension", "numpy"], autouse=True)
def implementation(request, monkeypatch):
    if request.param == "numpy":
        monkeypatch.setattr(kernels, "native", None)


def store_of(**options):
    spec = replace(paramserver.table(2, paramserver.adagrad(0.1), max_rows=1000, **options), name="t")
    return RowStore(spec, range(spec.buckets))


def push(store, keys, value):
    hashes = np.sort(hashed(np.array(keys, np.int64)))
    store.apply([RowGradients(hashes, np.full((len(keys), 2), value, np.float32), None)])


def overflowed(store):
    count, hashes = store.arrays.overflowed.summary
    return count, set(unhashed(hashes).tolist())


def test_rows_are_reported_after_a_snapshot_and_until_they_are_deleted():
    """Only Adagrad's sum of squares overflows, so the weights stay finite."""
    store = store_of()
    push(store, range(100), 1.0)
    assert overflowed(store) == (0, set())
    for _ in range(2):
        push(store, range(20, 45), 1e20)
    store = snapshots.restore(store.spec, store.buckets, io.BytesIO(b"".join(snapshots.dump(store.view()))).read)
    deleted = set()
    for left in (25, 15, 5):
        count, keys = overflowed(store)
        assert (count, len(keys)) == (left, min(left, 10))
        deleted |= keys
        nothing = np.empty(0, np.uint64), np.empty(0, np.int64), np.empty((0, 2), np.float32)
        store.edit(Page(*nothing, np.sort(hashed(np.array([*keys], np.int64)))))
    assert (overflowed(store), deleted) == ((0, set()), set(range(20, 45)))


def test_expired_row_is_no_longer_reported():
    store = store_of(expire_after_steps=2)
    push(store, [7], 1e20)
    assert overflowed(store) == (1, {7})
    for key in range(10, 15):
        push(store, [key], 1.0)
    assert overflowed(store) == (0, set())
