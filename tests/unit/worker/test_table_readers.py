"""The cache and the copy through which a subscriber reads a table."""

from __future__ import annotations

import numpy as np

import paramserver
from paramserver.numerics.tables.batches import summed
from paramserver.numerics.tables.keys import distinct, hashed, unhashed
from paramserver.server.shard.machine.tables.store.row_store import RowStore
from paramserver.worker.publish.table_readers import CachedTable, TableCopy

SPEC = paramserver.table(3, paramserver.sgd(1.0), max_rows=1000, expire_after_steps=12, buckets=4).named("ids")
KEYS = np.arange(-200, 200)


def test_every_version_of_a_copy_keeps_the_rows_of_its_step():
    """A copy follows 200 random steps incrementally, including row expiry. Every earlier version still returns the
    rows of its own step.
    """
    store, random = RowStore(SPEC, range(4)), np.random.default_rng(0)
    copy, since, versions = TableCopy(SPEC), None, []
    for step in range(200):
        keys = distinct(random.choice(KEYS, 0 if step > 170 else 300 if step % 40 == 9 else 4))
        store.apply([summed(SPEC, keys, random.normal(size=(len(keys.inverse), 3)))])
        if random.random() < 0.7:
            with store.view() as view:
                pages = [view.page(0, since, 512, state=False)]
                while pages[-1].next is not None:
                    pages.append(view.page(pages[-1].next, since, 512, state=False))
                copy, since = copy._after(pages), view.step
                versions.append((copy, view.lookup(hashed(KEYS)), view.page(state=False)))
    assert max(len(copy._layers) for copy, _, _ in versions) in range(3, 8)
    assert not len(versions[-1][2].hashes)
    for copy, rows, stored in versions:
        assert copy.lookup(KEYS).tobytes() == rows.tobytes()
        assert [row.tolist() for row in copy.rows()] == [unhashed(stored.hashes).tolist(), stored.values.tolist()]


def test_cached_row_expires_relative_to_its_request_time():
    """A row is fetched again 2 s after it was requested. Lookups stay correct when the cache is disabled or too
    small.
    """
    now, fetched = [0.0], []

    def fetch(hashes):
        fetched.append(sorted(unhashed(hashes).tolist()))
        rows = np.stack([unhashed(hashes), np.full(len(hashes), now[0]), np.zeros(len(hashes))], axis=1)
        now[0] += 1
        return rows.astype(np.float32)

    cache = CachedTable(SPEC, fetch, 64, 2.0, lambda: now[0])
    assert cache.lookup([0, 5, 0])[:, :2].tolist() == [[0, 0], [5, 0], [0, 0]]
    assert cache.lookup([5, 6])[:, :2].tolist() == [[5, 0], [6, 1]]
    assert cache.lookup([5, 6])[:, :2].tolist() == [[5, 2], [6, 1]]
    assert fetched == [[0, 5], [6], [5]]
    for cache in (CachedTable(SPEC, fetch, rows, 1e9, lambda: now[0]) for rows in (0, 64)):
        for _ in range(2):
            assert cache.lookup(KEYS)[:, 0].tolist() == KEYS.tolist()
        assert len(fetched[-1]) == len(KEYS) - len(np.unique(hashed(KEYS) % 64)) * bool(len(cache._hashes))
