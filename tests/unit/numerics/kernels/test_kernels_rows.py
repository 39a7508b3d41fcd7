"""The C kernels for embedding tables are bit-identical to NumPy and reject out-of-bounds arguments."""

from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.numerics import kernels
from paramserver.numerics.tables.batches import RowGradients, merged, summed
from paramserver.numerics.tables.keys import FEW_KEYS, distinct, hashed, unhashed
from paramserver.numerics.tables.optimizers import Formula, RowUpdateRule
from paramserver.numerics.tables.spec import Member
from paramserver.server.shard.machine.tables.store.arrays import RowArrays
from tests.unit.server.shard.machine.rows.rows_helpers import OPTIMIZERS, batch_of, pages_of, spec_of, unsharded_store

SPECIAL = np.array([0.0, -0.0, np.inf, -np.inf, np.nan, -np.nan, 1e-42, 3e38, -1e-20], np.float32)


def trained(optimizer, dim):
    """Return all lookups, digests and pages of a run with three ranks, unaligned batches and special values."""
    options = {"admit_after": 1 + dim % 2, "expire_after_steps": 3, "init_scale": 0.1 * (dim != 7)}
    spec, draw, seen = spec_of(dim, optimizer, max_rows=70, buckets=1, **options), np.random.default_rng(dim), []
    store = unsharded_store(spec)
    for step in range(8):
        batches = []
        for _ in range(3):
            keys = draw.integers(-90, 90, draw.integers(0, 60) * (step != 2))
            gradients = draw.standard_normal((len(keys), dim), np.float32)
            gradients[::9, -1] = draw.choice(SPECIAL, len(gradients[::9]))
            batches.append(summed(spec, unique := distinct(keys), gradients))
            seen.append(unique.expand(store.lookup(unique.hashes)[1]).tobytes())
        unaligned = memoryview(b"".join([b" ", *merged(spec, batches).buffers()]))[1:]
        store.apply([RowGradients.decode(spec, unaligned)], 1 + step % 3, (None, 0.3, 0.0)[step % 3])
        seen += [store.digest(), store.lookup(hashed(np.arange(-90, 90)), step)[1].tobytes()]
        unsorted, some = hashed(draw.integers(-90, 90, 700)), np.zeros((700, dim), np.float32)
        seen += [store.arrays.gather_between(1 << 62, 1 << 63, unsorted, some), some.tobytes(), unsorted.tobytes()]
    with store.view() as view:
        assert view.intact()
        copy = unsharded_store(spec, store.step)
        for page in pages_of(view, state=dim % 2):
            copy.load(page)
            seen += [page.encode(), copy.digest()]
    return seen


@pytest.mark.parametrize(
    "optimizer", [*OPTIMIZERS, paramserver.adam(0.1, weight_decay=0.1)], ids=lambda optimizer: optimizer.kind
)
def test_training_is_bit_identical_to_numpy(native, monkeypatch, optimizer):
    dims = (1, 7, 32, 45)
    results = [trained(optimizer, dim) for dim in dims]
    monkeypatch.setattr(kernels, "native", None)
    assert results == [trained(optimizer, dim) for dim in dims]


def test_full_buckets_and_members_are_counted_as_with_numpy(native, monkeypatch):
    """Steps of several tiles fill the buckets of a shared table, whose rows expire and are reused."""
    members = tuple(Member(name, 400, 0.1, 1, behind=at) for at, name in enumerate("abc"))
    spec = replace(spec_of(3, OPTIMIZERS[3], max_rows=600, buckets=4, expire_after_steps=2), members=members)

    def run():
        store, draw, seen = unsharded_store(spec), np.random.default_rng(0), []
        for _ in range(8):
            store.apply(batch_of(spec, draw.integers(0, 900, 700) + (draw.integers(-1, 5, 700) << 32)).pieces(5000))
            seen += [store.digest(), store.arrays.member_rows.tolist(), store.arrays.bucket_rows.tolist()]
        assert store.counters.rejected > 0 < store.counters.evicted
        assert sum(seen[-1]) == sum(seen[-2]) == store.counters.rows
        return seen

    compiled = run()
    monkeypatch.setattr(kernels, "native", None)
    assert compiled == run()


def test_out_of_bounds_arguments_are_rejected(native):
    """Short buffers, invalid indexes and invalid row numbers raise ValueError and leave the table unchanged."""
    arrays = RowArrays(spec_of(4, paramserver.sgd(0.1)), 10)
    table, cells, stored = arrays._native, arrays.index.cells, arrays.hashes
    hashes, steps, rows = hashed(np.arange(3)), np.zeros(3, np.int64), np.arange(3, dtype=np.int32)
    values, sgd, batch = (
        np.zeros((3, 4), np.float32),
        RowUpdateRule(Formula.SGD, 1, 1),
        (hashes, np.zeros(12, np.float32), None),
    )
    index, counts = (cells, stored, arrays.steps, arrays._free), (arrays.bucket_rows, arrays.member_rows)
    calls = [
        (native.rows_place, *index, *counts, 9, 0, 0, hashes, None, rows[:2]),
        (native.rows_place, *index, *counts, 9, 0, 0, hashes, np.ones(2, bool), rows.copy()),
        (native.rows_place, *index, *counts, 9, 10, 0, hashes, None, rows.copy()),
        (native.rows_place, *index, *counts, 9, -1, 0, hashes, None, rows.copy()),
        (native.rows_place, *index, *counts, 9, 0, 11, hashes, None, rows.copy()),
        (native.rows_place, *index, counts[0][:0], counts[1], 9, 0, 0, hashes, None, rows.copy()),
        (native.rows_find, cells, stored[:0], hashes, rows.copy()),
        (native.rows_ascending, b"odd"),
        (native.rows_hash, hashes, hashes[:2].copy()),
        (native.rows_lookup, cells, table, 0, 1, hashes, values[:2].copy()),
        (native.rows_lookup, cells, table, 1, 0, hashes, values.copy()),
        (native.rows_lookup, np.full(4, 11, np.int32), table, 0, 2**64 - 1, hashes, values.copy()),
        (native.rows_sort_few, hashes, hashes[:2].copy(), rows.copy()),
        (native.rows_sort_few, np.zeros(2049, np.int64), np.zeros(2049, np.uint64), np.zeros(2049, np.int32)),
        (native.rows_update, table, sgd, 0, rows, hashes, values, values.copy(), steps[:2]),
        (native.rows_find, cells, stored, hashes, rows[:2]),
        (native.rows_find, cells[:0], stored, hashes, rows.copy()),
        (native.rows_find, np.full(4, 11, np.int32), stored, hashes, rows.copy()),
        (native.rows_find, np.ones(4, np.int32), stored + np.uint64(5), hashes, rows.copy()),
        (native.rows_add, np.ones(4, np.int32), stored, rows),
        (native.rows_gather, table, rows, hashes, values[:2]),
        (native.rows_gather, (*table[:4], 5, table[5]), rows, hashes, np.zeros((3, 5), np.float32)),
        (native.rows_gather, (arrays.values[:9], *table[1:]), rows, hashes, values),
        (native.rows_insert, table, rows, hashes, steps, values, 8),
        (native.rows_update, table, RowUpdateRule(Formula.ADAM, 1, 1), 0, rows, hashes, values, values.copy(), steps),
        (native.rows_update, table, (5, *sgd[1:]), 0, rows, hashes, values, values.copy(), steps),
        (native.rows_fingerprint, table[3], hashes, steps, values[:2]),
        (native.rows_distinct, hashes, hashes[:2].copy(), rows.copy()),
        (native.rows_take, 0, values, rows, values.copy()),
        (native.rows_merge, 4, batch, batch, (hashes.copy(), values, None)),
    ]
    for row in (-2, 10, 2**31 - 1):
        bad = np.array([0, 1, row], np.int32)
        calls += [
            (native.rows_add, cells, stored, bad),
            (native.rows_gather, table, bad, hashes, values),
            (native.rows_insert, table, bad, hashes, steps, values, 4),
            (native.rows_update, table, sgd, 0, bad, hashes, values, values.copy(), steps),
            (native.rows_take, 4, arrays.values, bad, values),
            (native.rows_add_at, 4, arrays.values, bad, values),
        ]
    for function, *arguments in calls:
        with pytest.raises(ValueError):
            function(*arguments)
    assert not arrays.values.any()
    assert not cells.any()


@pytest.mark.parametrize("count", [0, 1, 2, 3, 100, FEW_KEYS, FEW_KEYS + 1])
def test_few_keys_are_sorted_as_numpy_sorts_them(count):
    random = np.random.default_rng(count)
    close_hashes = unhashed(random.integers(2**20, size=count).astype(np.uint64))
    for given in (random.integers(-(2**62), 2**62, count), random.integers(1 + count // 3, size=count), close_hashes):
        found, (hashes, inverse) = distinct(given), np.unique(hashed(given), return_inverse=True)
        assert (found.hashes.tolist(), found.inverse.tolist()) == (hashes.tolist(), inverse.tolist())
