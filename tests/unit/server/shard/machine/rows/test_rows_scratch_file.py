"""The temporary files of views and checkpoints are synced and freed incrementally."""

import os
import threading

import numpy as np
import pytest

from paramserver.common import scratch_file
from paramserver.server.shard.machine.tables.store import frozen
from paramserver.worker.checkpoint.file_arrays import Spool
from tests.unit.server.shard.machine.rows.rows_helpers import batch_of, spec_of, unsharded_store


@pytest.fixture
def synced(monkeypatch):
    """The size of the file at each sync."""
    sizes = []
    monkeypatch.setattr(scratch_file, "SYNC_BYTES", 1000)
    monkeypatch.setattr(os, "fsync", lambda number: sizes.append(os.fstat(number).st_size))
    return sizes


def test_a_view_syncs_its_rows_as_they_accumulate(tmp_path, monkeypatch, synced):
    """Four steps update 60 rows under an open view that has no memory budget. Its temporary file is synced twice
    along the way, and the view stays intact.
    """
    monkeypatch.setattr(frozen, "MEMORY_BYTES", 0)
    spec = spec_of()
    store = unsharded_store(spec)
    store.apply([batch_of(spec, range(60))])
    with store.view(tmp_path) as view:
        for start in range(0, 60, 15):
            store.apply([batch_of(spec, range(start, start + 15))])
        assert (synced, view.intact()) == ([1200, 2400], True)


def test_spool_is_synced_and_freed_incrementally(tmp_path, monkeypatch, synced):
    """A 2,500-byte file is synced every 1,000 bytes. When its last reference is dropped, it is truncated 1,000 bytes
    at a time.
    """
    monkeypatch.setattr(scratch_file, "FREE_BYTES", 1000)
    sizes, closed, close = [], threading.Event(), os.close
    spool = Spool(tmp_path, (), np.uint8)
    for _ in range(5):
        spool.append(np.ones(500))
    array = spool.array()
    own = array.file.number
    monkeypatch.setattr(os, "ftruncate", lambda _, size: sizes.append(size))
    monkeypatch.setattr(os, "close", lambda number: (close(number), number == own and closed.set()))
    del spool
    assert (synced, array.read(0, 2500).sum(), sizes) == ([1000, 2000], 2500, [])
    del array
    assert closed.wait(60)
    assert sizes == [2500, 1500, 500]


def test_a_forked_child_leaves_the_file_intact(tmp_path, monkeypatch):
    """A process with another PID drops the file. It closes its descriptor but does not truncate the file."""
    monkeypatch.setattr(scratch_file, "FREE_BYTES", 1000)
    file = scratch_file.ScratchFile(tmp_path)
    file.append(memoryview(bytes(5000)))
    shared, own = os.dup(file.number), file.number
    monkeypatch.setattr(os, "getpid", lambda: -1)
    del file
    with pytest.raises(OSError, match="Bad file descriptor"):
        os.fstat(own)
    assert os.fstat(shared).st_size == 5000
    os.close(shared)
