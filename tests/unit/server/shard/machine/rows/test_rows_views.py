"""Views stay at one step while the store changes."""

import threading

import numpy as np
import pytest

from paramserver.numerics.tables.keys import hashed, unhashed
from paramserver.numerics.tables.pages import Page
from paramserver.server.shard.machine.tables.store import frozen, snapshots
from paramserver.server.shard.machine.tables.store.row_store import StepGone, ViewLost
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


def trained(steps=12, **options):
    spec, draw = spec_of(**{"expire_after_steps": 4, **options}), np.random.default_rng(0)
    store = unsharded_store(spec)

    def step():
        store.apply([drawn(spec, draw)])

    for _ in range(steps):
        step()
    return store, step


@pytest.mark.parametrize("memory", [0, 2000, 1 << 20])
def test_a_view_keeps_its_step_through_updates_evictions_and_reused_rows(memory, monkeypatch, tmp_path):
    """The store trains between the pages of a view. The view returns its original rows, whether it keeps them in
    memory or on disk.
    """
    monkeypatch.setattr(frozen, "MEMORY_BYTES", memory)
    store, step = trained()
    hashes = hashed(np.arange(-500, 500))
    expected, weights = rows_of(store), store.lookup(hashes)[1]
    with store.view(tmp_path) as view:
        pages = []
        for page in pages_of(view, max_bytes=300):
            pages.append(Page.decode(store.spec, page.encode()))
            step()
            assert view.lookup(hashes).tobytes() == weights.tobytes()
        assert len(pages) > 70
        assert contents(pages) == contents(pages_of(view)) == expected
        assert view.intact()
    assert not list(tmp_path.iterdir())
    with pytest.raises(ViewLost, match="was closed"):
        view.page()


def test_previous_view_shows_the_state_before_the_last_step():
    """`previous_view` matches a view taken one step earlier. It becomes invalid at the next step."""
    store, step = trained(max_rows=80, admit_after=2)
    hashes = hashed(np.arange(-500, 500))
    for turn in range(12):
        with store.view() as view:
            expected = view.page().encode(), view.page(since=5).encode(), view.lookup(hashes).tobytes()
        store.skip() if turn == 5 else step()
        previous = store.previous_view(store.step - 1)
        assert (
            previous.page().encode(),
            previous.page(since=5).encode(),
            previous.lookup(hashes).tobytes(),
        ) == expected
        assert previous.intact()
    assert store.previous_view(store.step - 2) is None
    step()
    with pytest.raises(ViewLost, match="ended with the next step"):
        previous.page()


def test_snapshot_is_consistent_during_concurrent_training(monkeypatch, tmp_path):
    """One thread writes a snapshot while another keeps training. The restored table has the digest from when the
    view was opened.
    """
    monkeypatch.setattr(frozen, "MEMORY_BYTES", 4000)
    store, step = trained(dim=2048, admit_after=2)
    digest, view, chunks = store.digest(), store.view(tmp_path), []
    writer = threading.Thread(target=lambda: chunks.extend(map(bytes, snapshots.dump(view))))
    step()
    writer.start()
    while writer.is_alive():
        step()
    assert restored(store, b"".join(chunks)).digest() == digest


def test_a_view_that_cannot_spill_is_lost_and_training_continues(monkeypatch, tmp_path):
    """The directory for a view's temporary file does not exist. A training step still gives the right rows, and
    reading the view raises ViewLost.
    """
    monkeypatch.setattr(frozen, "MEMORY_BYTES", 0)
    (store, step), (other, other_step) = trained(), trained()
    view = store.view(tmp_path / "missing")
    step()
    other_step()
    assert store.digest() == other.digest()
    with pytest.raises(ViewLost, match="could not write its temporary file"):
        view.page()


def test_incremental_pages_reproduce_the_table_including_evictions():
    """A reader repeatedly applies the changes since its last step. Its copy always equals the table."""
    store, step = trained(0)
    copy, since, evicted = {}, 0, 0
    for steps in (1, 3, 0, 9, 2, 1):
        for _ in range(steps):
            step()
        with store.view() as view:
            pages = list(pages_of(view, since=since, max_bytes=500))
        changed = contents(pages)
        assert all(when >= since for when, _ in changed.values())
        for key in (key for page in pages for key in unhashed(page.evicted).tolist()):
            assert key not in changed
            evicted += copy.pop(key, None) is not None
        copy, since = copy | changed, view.step
        assert copy == rows_of(store)
    assert evicted


def test_incremental_read_fails_beyond_the_eviction_history():
    """Each step adds 30,000 rows that expire a step later. Reading the changes since step 2 lists 60,000 evictions,
    and reading since step 1 raises StepGone.
    """
    spec = spec_of(1, max_rows=100_000, expire_after_steps=1)
    store = unsharded_store(spec)
    for step in range(4):
        store.apply([batch_of(spec, np.arange(30_000) + 30_000 * step)])
    with store.view() as view:
        assert sum(len(page.evicted) for page in pages_of(view, since=2)) == 60_000
        with pytest.raises(StepGone, match="steps 2 to 4, not since step 1"):
            view.page(since=1)


@pytest.mark.parametrize("array", ["values", "steps", "hashes"])
def test_a_flipped_bit_is_found_even_after_its_row_was_updated(array):
    store, step = trained(expire_after_steps=None)
    getattr(store.arrays, array).reshape(-1).view(np.uint8)[8] ^= 1
    assert not store.view().intact()
    for _ in range(30):
        step()
    assert not store.view().intact()
