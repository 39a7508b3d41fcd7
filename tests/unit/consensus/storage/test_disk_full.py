"""The log and snapshot files on a full disk (W5 disk-reserve)."""

import contextlib
import random
from collections import Counter

import pytest

from paramserver.consensus.core.interface import EntryKind
from paramserver.consensus.runtime.threads.flush_queue import FlushQueue
from paramserver.consensus.storage.errors import StorageFull
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import append, entry, indexes, open_log, segment_files, snapshot, span, vote


def long_log(disk: MemoryFileSystem, segments: int) -> tuple[Wal, int]:
    """Return an open log with that many segments, and its last index."""
    wal, _ = open_log(disk)
    last = 0
    while wal.segment_count < segments:
        wal.write([append(1, last + 1, last := last + 10, size=900)])
        wal.sync()
        wal.prepare()
    return wal, last


def test_full_log_rejects_commands_but_accepts_votes() -> None:
    """Commands raise StorageFull, while votes and no-ops use the reserve. All accepted writes are recovered later."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    disk.faults.capacity_bytes = disk.used_bytes()
    last = 0
    while disk.faults.fired is False:
        with contextlib.suppress(StorageFull):
            wal.write([append(1, last + 1, last + 10, size=900)])
            wal.sync()
            last += 10
    assert last > 50
    with pytest.raises(StorageFull, match="no space for a segment"):
        wal.write([append(1, last + 1, last + 10, size=900)])
    for term in range(2, 5):
        wal.write([vote(1, term), vote(2, term)])
        wal.write([GroupAppend(group=1, entries=(entry(last + 1, 9, kind=EntryKind.NOOP),))])
        wal.sync()
        with pytest.raises(StorageFull):
            wal.write([append(1, last + 2, last + 2, term=9, size=30_000)])
        wal.idle()
    disk.kill()
    with pytest.raises(StorageFull):
        open_log(disk)
    disk.faults.capacity_bytes = 1 << 40
    recovery = open_log(disk)[1]
    assert indexes(recovery, 1) == [*span(1, last), (last + 1, 9)]
    assert recovery.groups[2].hard_state.term == 4


def test_failing_to_allocate_extra_spare_does_not_mark_log_full() -> None:
    """The disk has no room for another spare segment. The allocation fails, but the log still accepts writes."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    disk.faults.capacity_bytes = disk.used_bytes()
    wal.idle()
    wal.prepare()
    assert disk.faults.fired
    assert not wal.full
    wal.write([append(1, 1, 10, size=900)])


def test_writes_resume_when_space_is_freed() -> None:
    """The disk repeatedly fills up and grows. Writes resume, and exactly the accepted ones are recovered."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    disk.faults.capacity_bytes = disk.used_bytes()
    last = 0
    rejections: Counter[int] = Counter()
    for _ in range(200):
        try:
            wal.write([append(1, last + 1, last + 10, size=900)])
        except StorageFull:
            rejections[last + 1] += 1
            wal.write([vote(1, last + 1)])
            wal.sync()
            wal.idle()
            disk.faults.capacity_bytes += 300_000
            continue
        wal.sync()
        last += 10
        wal.prepare()
    assert len(rejections) > 1, "writes must resume and fill the disk again"
    assert max(rejections.values()) <= 2, "a write must succeed once `idle` has found the new space"
    wal.close()
    assert indexes(open_log(disk)[1], 1) == span(1, last)


def test_failed_allocation_leaves_no_partial_segment() -> None:
    """An append that needs too many segments fails without creating a file. A smaller append then succeeds."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    disk.faults.capacity_bytes = disk.used_bytes() + 1000
    before = set(segment_files(disk))
    with pytest.raises(StorageFull):
        wal.write([append(1, 1, 300, size=1000)])
    assert set(segment_files(disk)) == before
    wal.write([append(1, 1, 3)])
    wal.sync()
    disk.crash(random.Random(1))
    disk.faults.capacity_bytes = 1 << 40
    assert indexes(open_log(disk)[1], 1) == span(1, 3)


def test_a_node_starts_on_a_full_disk() -> None:
    """The disk fills up after three entries are synced. Two successive restarts both recover them."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 3)])
    wal.sync()
    disk.faults.capacity_bytes = disk.used_bytes()
    for _ in range(2):
        disk.kill()
        assert indexes(open_log(disk)[1], 1) == span(1, 3)


@pytest.mark.parametrize("hidden", [False, True])
def test_a_long_log_starts_without_taking_the_last_space(hidden: bool) -> None:
    """The rest of the volume or quota fits one more segment, but the snapshots need it (W9 log-fits-volume)."""
    disk = MemoryFileSystem()
    wal, last = long_log(disk, segments=6)
    used_bytes, segment_bytes = disk.used_bytes(), wal.space.segment_bytes
    wal.close()
    if hidden:
        disk.quota_bytes = used_bytes + 2 * segment_bytes
    else:
        disk.faults.capacity_bytes = used_bytes + 2 * segment_bytes
    wal, recovery = open_log(disk)
    assert indexes(recovery, 1) == span(1, last)
    assert disk.used_bytes() < used_bytes + segment_bytes


@pytest.mark.parametrize("hidden", [False, True])
def test_a_retired_file_makes_room_for_the_reserve(hidden: bool) -> None:
    """The start uses the reserve, and only the log's own unused files occupy the space for the next one."""
    disk = MemoryFileSystem()
    wal, last = long_log(disk, segments=8)
    wal.write([GroupAppend(group=1, install=snapshot(last // 2))])
    wal.sync()
    wal.release(1, last // 2)
    wal.sync()
    wal.close()
    if hidden:
        disk.quota_bytes = disk.used_bytes()
    else:
        disk.faults.capacity_bytes = disk.used_bytes()
    wal, recovery = open_log(disk)
    assert not wal.full
    assert indexes(recovery, 1)[-1] == (last, 1)


def test_a_spare_is_not_deleted_for_the_reserve() -> None:
    """Other files could take its space, and the log needs the spare for the rest of a step."""
    disk = MemoryFileSystem()
    long_log(disk, segments=6)[0].close()
    disk.faults.capacity_bytes = disk.used_bytes()
    wal, _ = open_log(disk)
    assert wal.full
    assert disk.used_bytes() == disk.faults.capacity_bytes


def test_the_reserve_takes_a_received_snapshot_without_the_entries_before_it() -> None:
    """The votes between those entries are kept, and another group's entries go on waiting."""
    disk, queue = MemoryFileSystem(), FlushQueue(1 << 20)
    wal, last = long_log(disk, segments=3)
    disk.faults.capacity_bytes = disk.used_bytes()
    with contextlib.suppress(StorageFull):
        while True:
            wal.write([append(1, last + 1, last + 1, size=900)])
            last += 1
    others = append(2, 1, 1, size=900)
    replaced = [append(1, last + 1, last + 9, size=900), vote(1, 2), append(1, last + 10, last + 20, term=2, size=900)]
    received = GroupAppend(group=1, install=snapshot(last + 50, term=2), replaces_log=True)
    later = append(1, last + 51, last + 51, term=2)
    for one in (others, *replaced, received, later):
        queue.put(one, lambda: None)
    taken = [one for one, _ in queue.take_for_reserve()]
    assert taken == [*replaced, received]
    wal.write(taken)
    wal.sync()
    wal.release(1, last + 51)
    wal.prepare()
    assert not wal.full
    rest = [one for one, _ in queue.take()]
    assert rest == [others, later]
    assert queue._bytes == 0
    wal.write(rest)
    wal.sync()
    disk.crash(random.Random(0))
    disk.faults.capacity_bytes = 1 << 40
    recovery = open_log(disk)[1]
    assert (recovery.groups[1].hard_state.term, recovery.groups[1].snapshot) == (2, received.install)
    assert (indexes(recovery, 1), indexes(recovery, 2)) == ([(last + 51, 2)], [(1, 1)])


def test_snapshot_that_does_not_fit_is_removed() -> None:
    """The write raises StorageFull and leaves no file. The same snapshot succeeds once there is space."""
    disk = MemoryFileSystem()
    files = SnapshotFiles(disk, "/data/snapshots")
    disk.faults.capacity_bytes = 1_500_000
    writer = files.create(1, snapshot(5))
    with pytest.raises(StorageFull, match="no space for snapshot"):
        writer.write(bytes(3 << 20))
    assert disk.listdir("/data/snapshots/group-1") == []
    disk.faults.capacity_bytes = 1 << 40
    writer = files.create(1, snapshot(5))
    writer.write(bytes(3 << 20))
    assert writer.commit().size_bytes == 3 << 20
