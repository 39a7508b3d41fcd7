"""The previous step of a table stays readable after snapshots, edits and growth (T11 undo-survives)."""

from collections import Counter
from dataclasses import replace

import numpy as np

from paramserver.numerics.tables.keys import distinct, unhashed
from paramserver.numerics.tables.pages import Page
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.tables.store import snapshots
from tests.unit.server.shard.kit import GROUP, MODEL, as_entry
from tests.unit.server.shard.machine.rows.rows_helpers import (
    OPTIMIZERS,
    batch_of,
    contents,
    drawn,
    pages_of,
    restored,
    spec_of,
    unsharded_store,
)
from tests.unit.server.shard.table_state import COMPAT, stored


def restarted(store):
    return restored(store, b"".join(map(bytes, snapshots.dump(store.view()))))


def write(store, keys):
    hashes = distinct(np.asarray(keys)).hashes
    store.edit(Page(hashes, np.zeros(len(hashes), np.int64), np.ones((len(hashes), store.spec.dim), np.float32)))


def test_the_previous_step_survives_snapshots_and_writes():
    """Two stores get the same writes, but only the first applies the last step and restarts."""
    reached = Counter()
    for seed in range(40):
        draw = np.random.default_rng(seed)
        spec = spec_of(optimizer=OPTIMIZERS[seed % 5], expire_after_steps=seed % 3 or None, admit_after=1 + seed % 2)
        ahead, behind = unsharded_store(spec), unsharded_store(spec)
        for _ in range(6):
            ahead.apply([batch := drawn(spec, draw)])
            behind.apply([batch])
        ahead.skip() if seed % 7 == 0 else ahead.apply([drawn(spec, draw)])
        for event in draw.choice(["restart", "write"], size=3):
            reached[event, ahead.undo.evicted] += 1
            if event == "restart":
                ahead = restarted(ahead)
            else:
                write(ahead, keys := draw.integers(-500, 500, 50))
                write(behind, keys)
            previous, expected, hashes = ahead.previous_view(6), behind.view(), distinct(np.arange(-500, 500)).hashes
            assert previous.page().encode() == expected.page().encode(), seed
            assert previous.lookup(hashes).tobytes() == expected.lookup(hashes).tobytes(), seed
            assert ahead.lookup(hashes, 6)[1].tobytes() == expected.lookup(hashes).tobytes(), seed
    assert len(reached) == 4


def test_a_previous_step_that_would_exceed_max_rows_is_not_offered():
    """A full table evicts its rows, and a write fills it again. A checkpoint with both could not be loaded."""
    store = unsharded_store(spec := spec_of(max_rows=8, buckets=1, expire_after_steps=1))
    store.apply([batch_of(spec, range(spec.bucket_rows))])
    store.apply([])
    assert len(contents(pages_of(store.previous_view(1)))) == spec.bucket_rows
    write(store, [-1])
    assert store.previous_view(1) is None
    store.revise(replace(spec, max_rows=1000))
    assert -1 in unhashed(store.previous_view(1).page().hashes)


def test_the_previous_step_has_the_admission_filter_of_a_grown_table():
    store = unsharded_store(spec := spec_of(admit_after=2))
    store.apply([batch_of(spec, range(9))])
    store.previous_view(0)
    store.revise(grown := replace(spec, max_rows=10 * spec.max_rows))
    assert len(store.previous_view(0).page().blocks) == grown.filter_blocks


def test_a_snapshot_has_undo_records():
    """The stored snapshot of format 10 has one step, before which the table had only the key 99."""
    machine, snapshot = ShardMachine(GROUP), (COMPAT / "shard-10.snapshot").read_bytes()
    for entry in stored().log.committed[:-2]:
        machine.apply(as_entry(entry.payload))
    assert b"".join(map(bytes, machine.snapshot())) == snapshot
    (machine := ShardMachine(GROUP)).restore(iter([memoryview(snapshot)]))
    assert snapshot.startswith(b"PSSHARD\x0a")
    assert list(contents(pages_of(machine.shards[MODEL].stores[0].previous_view(0)))) == [99]
