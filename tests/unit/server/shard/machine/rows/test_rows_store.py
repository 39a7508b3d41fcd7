"""The row store: steps, limits, admission, expiry and independence of the parts."""

import numpy as np
import pytest

import paramserver
from paramserver.numerics.tables.keys import hashed, initial_rows, unhashed
from paramserver.server.shard.machine.tables.store import snapshots
from paramserver.server.shard.machine.tables.store.index import Index
from paramserver.server.shard.machine.tables.store.row_store import RowStore, StepGone
from tests.unit.server.shard.machine.rows.rows_helpers import (
    OPTIMIZERS,
    Parts,
    batch_of,
    drawn,
    pages_of,
    restored,
    rows_of,
    spec_of,
    unsharded_store,
)

BUSY = {"max_rows": 80, "admit_after": 2, "expire_after_steps": 9}


@pytest.mark.parametrize("capacity", [1, 7, 300])
def test_the_index_agrees_with_a_dict_through_insertions_and_removals(capacity):
    """The index is filled and partly emptied 100 times. Every lookup matches the dict, and removed keys free their
    cells.
    """
    draw, index, known = np.random.default_rng(capacity), Index(capacity), {}
    universe = hashed(np.arange(3 * capacity))
    for _ in range(100):
        free = sorted(set(range(capacity)) - set(known.values()))
        new = [key_hash for key_hash in draw.permutation(universe).tolist() if key_hash not in known][: len(free)]
        index.hashes[free] = np.array(new, np.uint64)
        index.add(np.array(free, np.int32))
        known.update(zip(new, free, strict=True))
        index.remove(np.array([known.pop(key_hash) for key_hash in list(known) if draw.random() < 0.4], np.int32))
        assert index.find(universe).tolist() == [known.get(key_hash, -1) for key_hash in universe.tolist()]
        assert np.count_nonzero(index.cells) == len(known)


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=lambda optimizer: optimizer.kind)
def test_results_are_independent_of_partitioning_and_piece_size(optimizer):
    """Tables in 1, 3 and 11 parts have identical rows and counters after 25 steps."""
    spec, draw = spec_of(11, optimizer, **BUSY), np.random.default_rng(1)
    single, three, many = Parts(spec, 1), Parts(spec, 3), Parts(spec, 11)
    for _ in range(25):
        batch = drawn(spec, draw, 600)
        single.apply(batch, divisor=3)
        three.apply(batch, 900, divisor=3)
        many.apply(batch, divisor=3)
    assert single.state() == three.state() == many.state()
    assert all(single.state()[1]), "every counter must be exercised"


def test_a_lookup_changes_nothing_and_reads_the_current_or_previous_step():
    """Looking up unknown keys creates no rows. The previous step stays readable after each update, and other steps
    raise StepGone.
    """
    spec, draw = spec_of(**BUSY), np.random.default_rng(2)
    store, hashes = unsharded_store(spec), hashed(np.arange(-500, 500))
    seen = store.lookup(hashes)[1]
    assert seen.tobytes() == initial_rows(spec, hashes).tobytes()
    assert store.digest() == unsharded_store(spec).digest()
    for step in range(30):
        store.skip() if step % 7 == 6 else store.apply([drawn(spec, draw)])
        assert store.lookup(hashes, step)[1].tobytes() == seen.tobytes()
        version, seen = store.lookup(hashes)
        assert version == step + 1
    assert store.counters.evicted
    for step in (28, 31):
        with pytest.raises(StepGone, match="is at step 30"):
            store.lookup(hashes, step)


def test_a_small_table_holds_exactly_max_rows_and_keeps_training_them():
    """A table limited to 100 rows receives 99 keys, then those and 51 more. It admits one new key, rejects 50 and
    updates the existing rows again.
    """
    spec = spec_of(max_rows=100, buckets=None, optimizer=paramserver.sgd(1.0), init_scale=0)
    store = unsharded_store(spec)
    store.apply([batch_of(spec, range(99))])
    assert not store.full
    store.apply([batch_of(spec, range(150))])
    assert (store.full, store.counters.rows, store.counters.rejected) == (True, 100, 50)
    weights = store.lookup(hashed(np.arange(150)))[1][:, 0].tolist()
    assert (weights[:99], sorted(weights[99:])) == ([-2] * 99, [-1] + [0] * 50)


@pytest.mark.parametrize("max_rows", [32_768, 70_000, 300_000])
def test_max_rows_keys_fit_into_a_large_table_and_at_most_five_percent_more(max_rows):
    """A table admits `max_rows` keys without becoming full. Another 25% fill it, and it stays within 105% of
    `max_rows`.
    """
    spec = spec_of(1, paramserver.sgd(1.0), max_rows=max_rows, buckets=None)
    store = unsharded_store(spec)
    store.apply([batch_of(spec, np.arange(max_rows))])
    assert (store.counters.rows, store.full) == (max_rows, False)
    store.apply([batch_of(spec, -np.arange(max_rows // 4))])
    assert store.full
    assert store.counters.rows <= 1.05 * max_rows


def test_a_key_gets_its_row_at_its_nth_occurrence():
    spec = spec_of(admit_after=3, expire_after_steps=2)
    store = unsharded_store(spec)
    for keys, expected in [([1, 2, 3, 3, 3], {3}), ([1, 2, 2], {2, 3}), ([1], {1, 2}), ([3], {1})]:
        store.apply([batch_of(spec, keys)])
        assert set(rows_of(store)) == expected


def test_rare_keys_do_not_saturate_the_admission_filter():
    spec = spec_of(1, max_rows=20_000, admit_after=2)
    store = unsharded_store(spec)
    for step in range(100):
        store.apply([batch_of(spec, [-1, *range(2000 * step, 2000 * step + 2000)])])
    assert -1 in rows_of(store)
    assert store.counters.rows < 0.05 * 200_000


@pytest.mark.parametrize("after", [1, 5, 70])
def test_row_expires_after_the_configured_steps_and_is_reinitialized(after):
    """Over 220 random steps, the row count and values match a reference that resets each idle key on time."""
    spec, draw = (
        spec_of(expire_after_steps=after, optimizer=paramserver.sgd(1.0), init_scale=0),
        np.random.default_rng(3),
    )
    store, last, sums = unsharded_store(spec), {}, np.zeros(200)
    for step in range(220):
        keys = np.unique(draw.integers(0, 200, 4)).tolist()
        store.apply([batch_of(spec, keys)])
        sums[keys] -= 1
        last.update(dict.fromkeys(keys, step))
        for key in [key for key, when in last.items() if when <= step - after]:
            del last[key]
            sums[key] = 0
        assert store.counters.rows == len(last)
        assert store.lookup(hashed(np.arange(200)))[1][:, 0].tolist() == sums.tolist()
    assert store.counters.evicted


def test_foreign_or_unordered_keys_are_rejected_without_effect():
    """A store is given keys from other buckets, pieces out of order and overlapping pieces. Each raises, and the
    digest does not change.
    """
    spec = spec_of()
    store, batch = RowStore(spec, range(4)), batch_of(spec, range(100))
    before = store.digest()
    for pieces in ([batch], [batch[5:10], batch[:5]], [batch[:5], batch[4:8]]):
        with pytest.raises(ValueError, match="table 'ids'"):
            store.apply(pieces)
    assert store.digest() == before


def test_a_restored_part_continues_like_the_original():
    """A store restored from a snapshot can read the previous step, and matches the original's digest for 20 more
    steps.
    """
    spec, draw = spec_of(optimizer=OPTIMIZERS[3], **BUSY), np.random.default_rng(4)
    store, hashes = unsharded_store(spec), hashed(np.arange(-500, 500))
    for _ in range(20):
        store.apply([drawn(spec, draw)])
    copy = restored(store, b"".join(snapshots.dump(store.view())))
    assert not store.views
    assert copy.lookup(hashes, 19)[1].tobytes() == store.lookup(hashes, 19)[1].tobytes()
    for _ in range(20):
        batch = drawn(spec, draw)
        store.apply([batch])
        copy.apply([batch])
        assert copy.digest() == store.digest()
    with store.view() as view, copy.view() as copy_view:
        assert view.page(since=5).encode() == copy_view.page(since=5).encode()


def test_a_corrupt_or_truncated_snapshot_is_rejected():
    """A snapshot of 50 rows has a bit flipped or is truncated, at offsets 97 bytes apart. Every restore raises."""
    spec = spec_of()
    store = unsharded_store(spec)
    store.apply([batch_of(spec, range(50))])
    store.undo = None  # The snapshot then ends with the rows, which the fingerprint covers.
    data = b"".join(snapshots.dump(store.view()))
    for at in range(1, 50 * (16 + 4 * spec.width), 97):
        corrupt = bytearray(data)
        corrupt[-at] ^= 1
        for bad in (bytes(corrupt), data[:-at]):
            with pytest.raises(ValueError, match=r"table 'ids'|too early"):
                restored(store, bad)


@pytest.mark.parametrize("parts", [1, 5])
def test_pages_load_into_any_number_of_parts_and_training_continues(parts):
    """Pages saved from three parts are loaded out of order and with duplicates. Both tables are identical after 15
    more steps.
    """
    spec, draw = spec_of(optimizer=OPTIMIZERS[3], **BUSY), np.random.default_rng(5)
    saved, loaded = Parts(spec, 3), Parts(spec, parts, step=15)
    for _ in range(15):
        saved.apply(drawn(spec, draw))
    pages = [page for store in saved.stores for page in pages_of(store.view(), max_bytes=3000)]
    loaded.load([*reversed(pages), *pages[:3]])
    for _ in range(15):
        batch = drawn(spec, draw)
        saved.apply(batch)
        loaded.apply(batch)
    assert (loaded.state()[0], loaded.rows()) == (saved.state()[0], saved.rows())


def test_rows_that_do_not_fit_are_rejected_before_any_is_loaded():
    spec = spec_of()
    source, small = unsharded_store(spec), unsharded_store(spec_of(max_rows=10, buckets=1), step=1)
    source.apply([batch_of(spec, range(11))])
    with pytest.raises(ValueError, match="do not fit into max_rows=10"):
        small.load(source.view().page())
    assert small.counters.rows == 0


def test_extreme_keys_are_distinct_keys():
    keys = [0, -1, 1, -(2**63), 2**63 - 1, *unhashed(np.array([0, 2**64 - 1], np.uint64)).tolist()]
    table = Parts(spec_of(), 3)
    table.apply(batch_of(table.spec, keys))
    assert set(table.rows()) == set(keys)
