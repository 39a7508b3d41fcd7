"""Disk usage of the write-ahead log (W5 disk-reserve).

Several tests use a full copy-on-write file system, where even overwriting a preallocated file needs free space.
"""

import contextlib
import errno
import random
import re
from dataclasses import replace

import pytest

from paramserver.consensus.runtime.threads.flush_queue import FlushQueue
from paramserver.consensus.storage.errors import StorageFailed, StorageFull
from paramserver.consensus.storage.interface import Creation, GroupAppend
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.recovery import Reader, read_log
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import (
    CONFIGURATION,
    DIRECTORY,
    IDENTITY,
    OPTIONS,
    append,
    entries,
    indexes,
    install,
    open_log,
    segment_files,
    snapshot,
    span,
    vote,
)

PLENTY = 1 << 40


def copy_on_write_log() -> tuple[MemoryFileSystem, Wal]:
    disk = MemoryFileSystem()
    disk.faults.copy_on_write = True
    return disk, open_log(disk)[0]


def test_spare_files_make_room_for_votes() -> None:
    """On a full copy-on-write disk, the log frees its spare files, and four votes become durable."""
    disk, wal = copy_on_write_log()
    disk.faults.capacity_bytes = disk.used_bytes()
    for term in range(1, 5):
        wal.write([vote(1, term)])
        wal.sync()
        assert wal.full
    disk.crash(random.Random(1))
    disk.faults.capacity_bytes = PLENTY
    assert open_log(disk)[1].groups[1].hard_state.term == 4


def test_retried_write_on_full_disk_is_stored_once() -> None:
    """A write fails twice for lack of space. After space is freed, retrying it stores each record exactly once."""
    disk, wal = copy_on_write_log()
    created = GroupAppend(group=2, create=Creation(7, CONFIGURATION))  # Writing this twice would raise.
    waiting = [created, append(1, 1, 20, size=900)]
    disk.faults.capacity_bytes = 0
    for _ in range(2):
        with pytest.raises(StorageFull, match="no space to write the log"):
            wal.write(waiting)
        wal.idle()
        wal.prepare()
        assert wal.exhausted
    disk.faults.capacity_bytes = PLENTY
    wal.write([vote(3, 5), created])
    wal.write([waiting[1], append(1, 21, 22)])
    wal.prepare()
    assert not wal.full
    wal.close()
    recovery = open_log(disk)[1]
    assert indexes(recovery, 1) == span(1, 22)
    assert (recovery.groups[2].create.replica, recovery.groups[3].hard_state.term) == (7, 5)


def test_log_is_kept_if_snapshot_record_cannot_be_written() -> None:
    """The disk is too full for a snapshot record, but the entries it covers are released anyway. All 200 entries are
    still recovered.
    """
    disk, wal = copy_on_write_log()
    wal.write([append(1, 1, 200, size=900)])
    wal.sync()
    disk.faults.capacity_bytes = 0
    with pytest.raises(StorageFull):
        wal.write([install(1, 200)])
    wal.sync()
    wal.release(1, 201)
    wal.prepare()
    wal.close()
    disk.faults.capacity_bytes = PLENTY
    assert indexes(open_log(disk)[1], 1) == span(1, 200)


@pytest.mark.parametrize("seed", range(30))
def test_acknowledged_entries_survive_random_space_shortages(seed: int) -> None:
    """Free space changes at random while group 1 compacts and group 2's few entries are rewritten. Everything
    acknowledged survives a final power cut.
    """
    source, (disk, wal), queue = random.Random(seed), copy_on_write_log(), FlushQueue(50_000)
    last, durable = {1: 0, 2: 0}, {1: 0, 2: 0}
    for _ in range(150):
        if source.randrange(4) == 0:
            disk.faults.capacity_bytes = source.choice((PLENTY, 0, disk.used_bytes() + source.randrange(-70_000, 9000)))
        group = 1 if source.randrange(10) else 2
        first, last[group] = last[group] + 1, last[group] + (source.randrange(1, 50) if group == 1 else 1)
        queue.put(append(group, first, last[group], size=900), lambda g=group, n=last[group]: durable.update({g: n}))
        if durable[1] and source.randrange(4) == 0:
            queue.put(install(1, durable[1]), lambda index=durable[1]: wal.release(1, index + 1))
        batch = queue.take()
        try:
            wal.write([group_append for group_append, _ in batch])
        except StorageFull:
            queue.put_back(batch)
            batch = []
        wal.sync()
        for _, done in batch:
            done()
        source.choice((wal.idle, wal.prepare))()
        stored = entries(1, durable[2], size=900)
        assert not stored or wal.load(2, [entry.left_out() for entry in stored]) == stored
    disk.crash(source)
    disk.faults.capacity_bytes = PLENTY
    recovery = open_log(disk, replace(OPTIONS, recovered_bytes_max=PLENTY))[1]
    for group, recovered in recovery.groups.items():
        assert not recovered.damage
        assert (recovered.snapshot.index if recovered.snapshot else 0) + len(indexes(recovery, group)) >= durable[group]


def test_enospc_is_fatal_only_during_log_sync() -> None:
    """Each I/O call in turn gets ENOSPC once. A failed `open` is also tolerated here, because real file systems need
    no space to open an existing file.
    """
    for call in range(1, 1000):
        disk = MemoryFileSystem()
        wal, _ = open_log(disk, replace(OPTIONS, retired_segments_max=1))
        files = SnapshotFiles(disk, "/data/snapshots")
        disk.faults.fail_call, disk.faults.fail_errno = disk.faults.calls + call, errno.ENOSPC
        try:
            for last in (150, 300):
                for group_append in (append(1, last - 149, last, size=900), install(1, last)):
                    try:
                        wal.write([group_append])
                    except StorageFull:
                        wal.write([group_append])
                    wal.sync()
                with contextlib.suppress(StorageFull):
                    files.create(1, snapshot(last)).commit()
                    files.delete_older(1, snapshot(last).snapshot_id)
                wal.release(1, last + 1)
                wal.prepare()
        except StorageFailed as failure:
            assert re.search("syncing the log|injected into open", str(failure))  # noqa: PT017
        if not disk.faults.fired:
            break
    assert 50 < call < 999


def test_files_for_recycling_are_deleted_when_the_state_shrinks() -> None:
    """With a 1 MiB snapshot, more than ten released segments are kept for reuse. With a 100-byte snapshot, only one
    is.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk, replace(OPTIONS, retired_bytes_min=OPTIONS.segment_bytes))
    empty, kept = len(segment_files(disk)), []
    for last, state_bytes in ((1000, 1 << 20), (2000, 100)):
        wal.write([append(1, last - 999, last, size=900)])
        wal.write([GroupAppend(group=1, install=replace(snapshot(last), size_bytes=state_bytes))])
        wal.sync()
        wal.release(1, last + 1)
        wal.prepare()
        kept.append(len(segment_files(disk)) - empty)
    assert kept[0] > 10
    assert kept[1] == 1


def test_recovery_skips_retired_segments_and_reads_others_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """More than ten segment files exist after compaction. Recovery finds the snapshot while loading at most six of
    them, each once.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 1000, size=900), install(1, 1000)])
    wal.sync()
    wal.release(1, 1001)
    wal.write([append(1, 1001, 1070, size=900)])  # The head of the next segment does not list the released ones.
    wal.sync()
    wal.prepare()
    loaded, load = [], Reader._load
    monkeypatch.setattr(Reader, "_load", lambda self, number: loaded.append(number) or load(self, number))
    assert read_log(disk, DIRECTORY, IDENTITY).groups[1].snapshot.index == 1000
    assert len(segment_files(disk)) > 10
    assert len(loaded) == len(set(loaded)) <= 6  # the segments of the last append, the spare and the reserve
