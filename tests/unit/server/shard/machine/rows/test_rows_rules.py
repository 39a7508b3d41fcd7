"""The row store's revised rules for FTRL, admission and expiry, and growing a table."""

from dataclasses import replace

import numpy as np
import pytest

import paramserver
from paramserver.numerics.tables.keys import distinct, hashed
from paramserver.numerics.tables.optimizers import pretrained
from paramserver.numerics.tables.pages import Page
from paramserver.server.shard.machine.tables.store import snapshots
from paramserver.server.shard.machine.tables.store.row_store import RowStore
from tests.unit.server.shard.machine.rows.rows_helpers import (
    batch_of,
    contents,
    drawn,
    pages_of,
    restored,
    rows_of,
    spec_of,
    unsharded_store,
)

FTRL = paramserver.ftrl(0.5, l1=0.3, l2=0.1, initial_accumulator_value=0.2)


def store_with_original_rules(spec):
    return RowStore(spec, range(spec.buckets), revised=False)


def test_ftrl_follows_the_paper_under_any_schedule():
    """The learning rate rises and falls over eight steps, and the weights match the FTRL-Proximal formulas. A
    near-zero rate leaves them unchanged.
    """
    spec, draw = spec_of(8, FTRL, init_scale=0.0), np.random.default_rng(0)
    store, (weights, linear, squares, inverse_rate) = unsharded_store(spec), np.zeros((4, 8))
    for rate in [0.5, 0.5, 0.1, 0.001, 0.3, 2.0, 0.05, 0.05]:
        gradient = draw.standard_normal(8, np.float32) + 0.5
        store.apply([batch_of(spec, [7], gradient[None])], learning_rate=rate)
        squares += gradient**2
        before, inverse_rate = inverse_rate, (1 + np.sqrt(squares + 0.2)) / rate
        linear += gradient - (inverse_rate - before) * weights
        weights = np.where(abs(linear) > 0.3, (np.sign(linear) * 0.3 - linear) / (inverse_rate + 0.1), 0)
        np.testing.assert_allclose(store.lookup(hashed(np.array([7])))[1][0], weights, atol=1e-5)
    store.apply([batch_of(spec, [7])], learning_rate=1e-40)
    np.testing.assert_allclose(store.lookup(hashed(np.array([7])))[1][0], weights, atol=1e-5)


def test_revised_rules_match_original_rules_at_a_constant_rate():
    """With a constant learning rate and no skipped step, both versions of the rules give the same digest after 20
    steps.
    """
    spec, draw = spec_of(optimizer=FTRL, expire_after_steps=3), np.random.default_rng(1)
    old, new = store_with_original_rules(spec), unsharded_store(spec)
    for _ in range(20):
        batch = drawn(spec, draw)
        old.apply([batch])
        new.apply([batch])
    assert old.digest() == new.digest()


def test_ftrl_keeps_pretrained_rows():
    spec, rows = spec_of(3, FTRL), np.array([[3.0, 0.0, -0.01]], np.float32)
    store, hashes = unsharded_store(spec), hashed(np.array([7]))
    store.load(Page(hashes, np.zeros(1, np.int64), pretrained(FTRL, rows)))
    store.apply([batch_of(spec, [7], 0 * rows)])
    np.testing.assert_allclose(store.lookup(hashes)[1], rows, rtol=1e-5)


@pytest.mark.parametrize("per_step", [100, 8192, 200_000])
def test_keys_that_occur_once_get_no_row_at_any_batch_size(per_step):
    """With `admit_after=2`, at most three one-off keys get a row. All repeated keys are admitted, or some of them if
    the filter overflows.
    """
    spec = spec_of(1, max_rows=10_000, admit_after=2)
    store, frequent = unsharded_store(spec), -np.arange(1, 101)
    for step in range(6):
        store.apply([batch_of(spec, np.arange(per_step) + step * per_step)])
    assert store.counters.rows <= 3  # The false positive rate is about one in a million.
    assert store.filter.overflowed == (per_step > 10_000)
    for step in range(6, 9):
        store.apply([batch_of(spec, np.concatenate([np.arange(per_step) + step * per_step, frequent]))])
    admitted = len(rows_of(store).keys() & set(frequent.tolist()))
    assert admitted > 0 if store.filter.overflowed else admitted == 100


def test_admission_counts_survive_the_switch_to_revised_rules():
    """Keys need three occurrences for admission, and two keys have been seen before the rules change. Each key is
    admitted at its third occurrence overall.
    """
    spec = spec_of(admit_after=3)
    store = store_with_original_rules(spec)
    store.apply([batch_of(spec, [1, 1, 2])])
    store.revise(spec)
    for expected in ({1}, {1, 2}, {1, 2, 3}):
        store.apply([batch_of(spec, [1, 2, 3])])
        assert rows_of(store).keys() == expected


def test_steps_without_a_gradient_do_not_age_rows_or_hide_changes():
    """Rows that expire after two steps survive five skipped steps. Later updates are reported as changes, and expiry
    resumes.
    """
    spec = spec_of(expire_after_steps=2)
    store = unsharded_store(spec)
    store.apply([batch_of(spec, [1, 2])])
    for _ in range(5):
        store.skip()
    store.apply([batch_of(spec, [2, 3])])
    assert rows_of(store).keys() == {1, 2, 3}
    with store.view() as view:
        assert contents(pages_of(view, since=6)).keys() == {2, 3}
    store.apply([batch_of(spec, [3])])
    assert rows_of(store).keys() == {2, 3}


def test_growing_a_store_keeps_its_rows_and_open_views():
    """A full store grows from 80 to 20,000 rows. It admits new keys and stays bit-identical to a copy restored from
    its snapshot.
    """
    spec, draw = spec_of(max_rows=80, admit_after=2, expire_after_steps=4), np.random.default_rng(2)
    store = unsharded_store(spec)
    for _ in range(12):
        store.apply([drawn(spec, draw, 900)])
    before, view = rows_of(store), store.view()
    assert store.counters.rejected
    store.revise(larger := replace(spec, max_rows=20_000))
    assert (rows_of(store), store.turns_keys_away) == (before, False)
    assert contents(pages_of(store.previous_view(11)))
    copy, rejected = restored(store, b"".join(map(bytes, snapshots.dump(store.view())))), store.counters.rejected
    for replica in (store, copy):
        replica.apply([batch_of(larger, np.arange(-2000, 2000).repeat(2))])
        assert (replica.counters.rows, replica.counters.rejected) == (4000, rejected)
    keys = distinct(np.arange(-2000, 2000)).hashes
    assert (store.digest(), store.lookup(keys)[1].tobytes()) == (copy.digest(), copy.lookup(keys)[1].tobytes())
    assert contents(pages_of(view)) == before
