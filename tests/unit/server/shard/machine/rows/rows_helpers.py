"""Builders for embedding table specs, gradient batches and row stores."""

import io

import numpy as np

import paramserver
from paramserver.numerics.tables.batches import summed
from paramserver.numerics.tables.keys import cut, distinct, unhashed
from paramserver.server.shard.machine.tables.store import snapshots
from paramserver.server.shard.machine.tables.store.row_store import RowStore

OPTIMIZERS = [
    paramserver.sgd(0.1, weight_decay=0.01),
    paramserver.adagrad(0.1, lr_decay=0.01, initial_accumulator_value=0.1),
    paramserver.rowwise_adagrad(0.1, weight_decay=0.01),
    paramserver.adam(0.01),
    paramserver.ftrl(0.1, l1=0.2, l2=0.1),
]


def spec_of(dim=5, optimizer=OPTIMIZERS[1], **options):
    return paramserver.table(dim, optimizer, **{"max_rows": 4000, "buckets": 8, **options}).named("ids")


def batch_of(spec, keys, gradients=None):
    keys = np.asarray(keys, np.int64)
    gradients = np.ones((len(keys), spec.dim), np.float32) if gradients is None else gradients
    return summed(spec, distinct(keys), gradients)


def drawn(spec, draw, size=300, ids=1000):
    """Return a batch of random keys and gradients."""
    keys = draw.integers(-ids // 2, ids // 2, draw.integers(0, size))
    return batch_of(spec, keys, draw.standard_normal((len(keys), spec.dim), np.float32))


def unsharded_store(spec, step=0):
    """Return an empty store that owns all buckets of the table."""
    return RowStore(spec, range(spec.buckets), step)


def pages_of(view, **options):
    start = 0
    while start is not None:
        page = view.page(start, **options)
        start = page.next
        yield page


def contents(pages):
    """Map each key in the pages to its step and the bytes of its row."""
    rows = [
        (int(key), (int(step), row.tobytes()))
        for page in pages
        for key, step, row in zip(unhashed(page.hashes), page.steps, page.values, strict=True)
    ]
    assert len(rows) == len(dict(rows))
    return dict(rows)


def rows_of(store):
    with store.view() as view:
        return contents(pages_of(view))


def restored(store, data):
    source = io.BytesIO(data)

    def take(size):
        if len(chunk := source.read(min(size, len(data) + 1))) < size:
            raise ValueError("the snapshot ends too early")
        return chunk

    copy = snapshots.restore(store.spec, store.buckets, take)
    assert source.tell() == len(data)
    return copy


class Parts:
    """A table that is partitioned over several row stores."""

    def __init__(self, spec, parts, step=0):
        self.spec = spec
        self.stores = [RowStore(spec, spec.part(index, parts), step) for index in range(parts)]

    def apply(self, batch, piece_bytes=1 << 20, **options):
        for store in self.stores:
            store.apply(batch[cut(self.spec, batch.hashes, store.buckets)].pieces(piece_bytes), **options)

    def load(self, pages):
        for page in pages:
            for store in self.stores:
                store.load(page.within(self.spec, store.buckets))

    def state(self):
        counters = [
            sum(getattr(store.counters, name) for store in self.stores)
            for name in ("rows", "admitted", "evicted", "rejected", "filtered")
        ]
        return sum(store.fingerprint for store in self.stores) % 2**64, counters, self.rows()

    def rows(self):
        return {key: row for store in self.stores for key, row in rows_of(store).items()}
