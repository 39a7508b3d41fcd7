"""The write-ahead log: recovery, snapshots, segment recycling and tombstones."""

import random
from dataclasses import replace

import pytest

from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Entry, EntryKind, HardState
from paramserver.consensus.storage.errors import IdentityMismatch, StorageFailed
from paramserver.consensus.storage.identity import load_or_create
from paramserver.consensus.storage.interface import Creation, File, GroupAppend, Identity
from paramserver.consensus.storage.memory import MemoryFile, MemoryFileSystem
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.wal.records import HEADER_BYTES
from paramserver.consensus.storage.wal.segments import SegmentPool
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import (
    CONFIGURATION,
    DIRECTORY,
    IDENTITY,
    OPTIONS,
    append,
    entries,
    entry,
    indexes,
    install,
    open_log,
    reopen,
    segment_files,
    snapshot,
    span,
    vote,
)


@pytest.fixture
def disk() -> MemoryFileSystem:
    return MemoryFileSystem()


def test_new_log_is_empty_and_each_start_increments_incarnation(disk: MemoryFileSystem) -> None:
    wal, recovery = open_log(disk)
    assert (recovery.incarnation, recovery.groups, recovery.damage) == (1, {}, "")
    wal.close()
    assert reopen(disk).incarnation == 2
    assert reopen(disk).incarnation == 3


def test_activated_node_rejects_empty_log(disk: MemoryFileSystem) -> None:
    """The log files of an activated node are deleted. Opening fails, because its votes and entries would be
    forgotten.
    """
    disk.mkdir("/data")
    identity = load_or_create(disk, "/data", b"c" * 16, 1)
    Wal.open(disk, DIRECTORY, identity.identity(), OPTIONS)[0].close()
    for name in disk.listdir(DIRECTORY):
        disk.unlink(f"{DIRECTORY}/{name}")
    # Before activation, an empty log is accepted.
    Wal.open(disk, DIRECTORY, identity.identity(), OPTIONS)[0].close()
    identity.activate()
    assert Wal.open(disk, DIRECTORY, identity.identity(), OPTIONS)[1].incarnation == 2
    for name in disk.listdir(DIRECTORY):
        disk.unlink(f"{DIRECTORY}/{name}")
    for _ in range(2):
        with pytest.raises(IdentityMismatch, match="restore the data directory"):
            Wal.open(disk, DIRECTORY, load_or_create(disk, "/data", b"c" * 16, 1).identity(), OPTIONS)
        assert disk.listdir(DIRECTORY) == []


def test_interleaved_writes_of_several_groups_are_recovered(disk: MemoryFileSystem) -> None:
    """Three groups mix entries and votes in two batches. Recovery returns each group's own entries and hard state."""
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 3), vote(1, 7, 2, 1), append(2, 1, 2, term=4), vote(3, 9, 3)])
    wal.write([append(1, 4, 5), append(2, 3, 3, term=5)])
    wal.sync()
    recovery = reopen(disk)
    assert indexes(recovery, 1) == span(1, 5)
    assert indexes(recovery, 2) == [(1, 4), (2, 4), (3, 5)]
    assert recovery.groups[1].hard_state == HardState(7, 2, 1)
    assert recovery.groups[3].hard_state == HardState(9, 3, 0)
    assert recovery.groups[3].entries == ()
    assert all(group.damage == "" for group in recovery.groups.values())


def test_all_entry_kinds_and_sizes_are_recovered(disk: MemoryFileSystem) -> None:
    """No-op, configuration and normal entries range from empty to larger than a segment. Two successive recoveries
    return them unchanged.
    """
    wal, _ = open_log(disk)
    written = (
        entry(1, size=0, kind=EntryKind.NOOP),
        entry(2, size=1, kind=EntryKind.CONFIGURATION),
        entry(3, size=40_000),
        entry(4, size=150_000),  # more than a segment
        entry(5),
    )
    wal.write([GroupAppend(group=1, entries=written)])
    wal.sync()
    assert reopen(disk).groups[1].entries == written
    assert reopen(disk).groups[1].entries == written


def test_overwriting_entry_truncates_only_its_groups_log(disk: MemoryFileSystem) -> None:
    """Two groups hold entries 1 to 10, and group 1 rewrites 5 and 6 in term 2. Its recovered log ends at 6, while
    group 2 keeps all ten.
    """
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 10), append(2, 1, 10)])
    wal.write([append(1, 5, 6, term=2)])
    wal.sync()
    recovery = reopen(disk)
    assert indexes(recovery, 1) == span(1, 4) + span(5, 6, 2)
    assert indexes(recovery, 2) == span(1, 10)


def test_snapshot_matching_log_keeps_later_entries(disk: MemoryFileSystem) -> None:
    """A snapshot at index 6 matches a log of ten entries. Recovery returns the snapshot and entries 7 to 10."""
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 10)])
    wal.write([install(1, 6)])
    wal.sync()
    recovery = reopen(disk)
    assert recovery.groups[1].snapshot == snapshot(6)
    assert indexes(recovery, 1) == span(7, 10)


def test_snapshot_conflicting_with_log_discards_old_entries(disk: MemoryFileSystem) -> None:
    """A snapshot at index 6 has a newer term than the ten logged entries. Recovery returns only the snapshot and the
    two entries written with it.
    """
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 10)])
    wal.write([GroupAppend(group=1, install=snapshot(6, 3), hard_state=HardState(3), entries=entries(7, 8, 3))])
    wal.sync()
    recovery = reopen(disk)
    assert recovery.groups[1].snapshot == snapshot(6, 3)
    assert indexes(recovery, 1) == span(7, 8, 3)


def test_later_entries_survive_release_of_snapshots_last_entry(disk: MemoryFileSystem) -> None:
    """The snapshot record notes that it matched the log, because recovery cannot check this once the segment is
    recycled.
    """
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 100, size=200)])
    wal.sync()
    first = wal.segment_count
    wal.write([append(1, 101, 150, size=800)])
    wal.write([install(1, 100)])
    wal.sync()
    wal.release(1, 101)
    assert wal.segment_count < first + 2
    assert indexes(reopen(disk), 1) == span(101, 150)


def test_entries_that_no_durable_snapshot_covers_are_not_released(disk: MemoryFileSystem) -> None:
    """`release` is called before any snapshot is durable. After a crash, all entries above the eventual snapshot
    remain.
    """
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 200, size=900)])
    wal.sync()
    wal.release(1, 201)
    wal.write([install(1, 150)])
    wal.release(1, 151)
    wal.idle()
    disk.crash(random.Random(1))
    recovery = open_log(disk)[1]
    assert recovery.groups[1].snapshot == snapshot(150)
    assert indexes(recovery, 1) == span(151, 200)


def test_recycled_segments_get_new_numbers_and_limit_disk_use(disk: MemoryFileSystem) -> None:
    """Sixty rounds of writing and compaction use more than 15 segment numbers, but less than 12 segments of space."""
    wal, _ = open_log(disk)
    seen: set[int] = set()
    previous: set[int] = set()
    used_bytes_max = 0
    last = 0
    for _ in range(60):
        wal.write([append(1, last + 1, last + 20, size=900)])
        wal.sync()
        last += 20
        wal.write([install(1, last - 5)])
        wal.sync()
        wal.release(1, last - 4)
        wal.idle()
        now = set(segment_files(disk))
        assert all(number > max(seen, default=-1) for number in now - previous), "segment numbers must not be reused"
        previous = now
        seen |= now
        used_bytes_max = max(used_bytes_max, disk.used_bytes())
    assert used_bytes_max < 12 * OPTIONS.segment_bytes
    assert len(seen) > 15
    assert indexes(reopen(disk), 1) == span(last - 4, last)


def test_idle_groups_do_not_prevent_segment_release(disk: MemoryFileSystem) -> None:
    """Forty mostly idle groups share the log with a busy one. The log stays within seven segments, and no entry is
    lost (W4 segment-heads).
    """
    options = replace(OPTIONS, held_segments_max=4)
    wal, _ = open_log(disk, options)
    groups = range(2, 42)
    for group in groups:
        wal.write([append(group, 1, 3), vote(group, group)])
    wal.sync()
    lasts = dict.fromkeys(groups, 3)
    peak, last = 0, 0
    for turn in range(200):
        wal.write([append(1, last + 1, last + 20, size=900), install(1, last + 15)])
        wal.sync()
        last += 20
        wal.release(1, last - 4)
        group = groups[turn % len(groups)]
        lasts[group] += 1
        wal.write([append(group, lasts[group], lasts[group], size=20)])
        wal.sync()
        wal.prepare()
        peak = max(peak, wal.segment_count)
    assert peak <= 4 + 3
    assert wal.space.copied_bytes > 0
    for _ in range(2):
        recovery = reopen(disk, options)
        assert all(group.damage == "" for group in recovery.groups.values())
        assert indexes(recovery, 1) == span(last - 4, last)
        for group in groups:
            assert [index for index, _ in indexes(recovery, group)] == list(range(1, lasts[group] + 1))
            assert recovery.groups[group].hard_state.term == group


def test_nearly_empty_segments_are_released_early(disk: MemoryFileSystem) -> None:
    """One group leaves a few tiny entries in every segment. The log stays within five segments, although eight may
    be held.
    """
    options = replace(OPTIONS, segment_bytes=256 << 10, held_segments_max=8)
    wal, _ = open_log(disk, options)
    peak, last = 0, 0
    for turn in range(1, 41):
        wal.write([append(2, turn, turn, size=20), append(1, last + 1, last + 100, size=900)])
        wal.sync()
        last += 100
        wal.write([install(1, last)])
        wal.sync()
        wal.release(1, last + 1)
        wal.prepare()
        peak = max(peak, wal.segment_count)
    assert peak <= 5
    recovery = reopen(disk, options)
    assert [index for index, _ in indexes(recovery, 2)] == list(range(1, 41))


def test_rewrite_reads_only_live_entries(disk: MemoryFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    """Moving six live entries out of an old segment takes three small reads instead of a read of the entire segment."""
    options = replace(OPTIONS, segment_bytes=512 << 10, held_segments_max=0)
    wal, _ = open_log(disk, options)
    wal.write([append(2, 1, 3), append(3, 1, 1, size=70_000), append(4, 1, 2)])
    for first in range(1, 1600, 20):
        wal.write([append(1, first, first + 19, size=900), install(1, first + 19)])
        wal.sync()
        wal.release(1, first + 20)
    assert wal._rewriter.unread
    read: list[int] = []
    pread = MemoryFile.pread
    monkeypatch.setattr(
        MemoryFile, "pread", lambda file, length, offset: read.append(length) or pread(file, length, offset)
    )
    wal.prepare()
    assert not wal._rewriter.unread
    assert wal._rewriter.segment
    assert read[:2] == [64 << 10, HEADER_BYTES + 70_000], "small entries share a read; a large one gets its own"
    assert len(read) == 3
    gathered = wal._rewriter.take()
    assert gathered is not None
    lengths = [(group, entry.index, len(entry.payload)) for group, entry in gathered.entries]
    assert lengths == [(2, 1, 100), (2, 2, 100), (2, 3, 100), (3, 1, 70_000), (4, 1, 100), (4, 2, 100)]


def test_corrupt_segment_is_neither_rewritten_nor_released(disk: MemoryFileSystem) -> None:
    """The segment stays on disk, so the next start finds the corrupt entry and marks its group forgetful."""
    options = replace(OPTIONS, held_segments_max=0)
    wal, _ = open_log(disk, options)
    wal.write([append(2, 1, 3)])
    wal.sync()
    assert wal._active is not None
    number = wal._active.prepared.number
    path = segment_files(disk)[number]
    for first in range(1, 200, 20):
        if first == 101:
            at = disk.read(path).index(entry(2).payload)
            disk.flip_bit(path, at)
        wal.write([append(1, first, first + 19, size=900), install(1, first + 19)])
        wal.sync()
        wal.release(1, first + 20)
        if first > 100:
            wal.prepare()
    assert number in wal._rewriter._left_alone
    assert number in segment_files(disk)
    recovery = reopen(disk, options)
    assert recovery.groups[2].forgetful
    assert indexes(recovery, 2) == [(1, 1)]


def test_votes_outlive_the_segment_they_were_written_to(disk: MemoryFileSystem) -> None:
    """The segment with a group's only vote record is recycled. Recovery still returns the vote
    (bug: recycled_records_verify).
    """
    wal, _ = open_log(disk)
    wal.write([vote(7, 42, 3, 0)])
    wal.sync()
    assert wal._active is not None
    number = wal._active.prepared.number
    last = 0
    for _ in range(30):
        wal.write([append(1, last + 1, last + 20, size=900), install(1, last + 20)])
        wal.sync()
        last += 20
        wal.release(1, last + 1)
        wal.idle()
    assert number not in segment_files(disk)
    assert reopen(disk).groups[7].hard_state == HardState(42, 3, 0)


def test_creation_record_survives_segment_recycling(disk: MemoryFileSystem) -> None:
    """Recovery still returns the replica's creation, and creating it again raises (I1 replica-identity)."""
    create = Creation(65_540, CONFIGURATION)
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=7, create=create)])
    wal.sync()
    assert (reopen(disk).groups[7].create, reopen(disk).groups[7].entries) == (create, ())
    disk.kill()
    wal, _ = open_log(disk)
    for first in range(1, 400, 20):
        wal.write([append(1, first, first + 19, size=900), install(1, first + 19)])
        wal.sync()
        wal.release(1, first + 20)
    assert reopen(disk).groups[7].create == create
    disk.kill()
    wal, _ = open_log(disk)
    with pytest.raises(InvariantViolated, match="the group already has a replica here"):
        wal.write([GroupAppend(group=7, create=create)])


def test_tombstone_releases_log_and_prevents_id_reuse(disk: MemoryFileSystem) -> None:
    """Deleting a replica frees its segments. The group can get a new replica, but never a deleted ID
    (I1 replica-identity).
    """
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=7, create=Creation(65_540, CONFIGURATION))])
    for first in range(1, 200, 20):
        wal.write([append(7, first, first + 19, size=900), vote(7, first), append(1, first, first + 19)])
        wal.sync()
    held = wal.segment_count
    wal.write([GroupAppend(group=7, tombstone=65_540)])
    wal.sync()
    for first in range(201, 300, 20):
        wal.write([append(1, first, first + 19)])
        wal.sync()
    wal.write([install(1, 300)])
    wal.sync()
    wal.release(1, 301)
    assert wal.segment_count < held / 2
    for _ in range(2):
        recovery = reopen(disk)
        assert (sorted(recovery.groups), recovery.tombstones) == ([1], ((7, 65_540),))
    disk.kill()
    wal, _ = open_log(disk)
    other = Creation(65_541, CONFIGURATION)
    wal.write([GroupAppend(group=7, create=other), append(7, 1, 3)])
    wal.sync()
    recovery = reopen(disk)
    assert (recovery.groups[7].create, indexes(recovery, 7)) == (other, span(1, 3))
    assert recovery.tombstones == ((7, 65_540),)
    disk.kill()
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=7, tombstone=65_541)])
    with pytest.raises(InvariantViolated, match="or this replica was deleted"):
        wal.write([GroupAppend(group=7, create=other)])


def test_tombstone_deletes_only_named_replica(disk: MemoryFileSystem) -> None:
    """A created replica and a bootstrap replica both survive tombstones for other IDs, and are deleted by their own."""
    wal, _ = open_log(disk)
    created = Creation(65_540, CONFIGURATION)
    wal.write([GroupAppend(group=7, create=created), append(7, 1, 3), append(1, 1, 3)])
    wal.write([GroupAppend(group=7, tombstone=65_539), GroupAppend(group=7, tombstone=IDENTITY.node)])
    wal.write([GroupAppend(group=1, tombstone=65_538), append(7, 4, 5), append(1, 4, 5)])
    wal.sync()
    for _ in range(2):
        recovery = reopen(disk)
        assert (recovery.groups[7].create, indexes(recovery, 7), indexes(recovery, 1)) == (
            created,
            span(1, 5),
            span(1, 5),
        )
        assert recovery.tombstones == ((1, 65_538), (7, IDENTITY.node), (7, 65_539))
    disk.kill()
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=7, tombstone=65_540), GroupAppend(group=1, tombstone=IDENTITY.node)])
    wal.sync()
    assert reopen(disk).groups == {}


def test_small_log_is_copied_into_one_segment_on_open(disk: MemoryFileSystem) -> None:
    """Ten restarts keep all entries without accumulating segment files."""
    options = WalOptions(segment_bytes=64 << 10, reserve_bytes=32 << 10, retired_segments_max=1)
    wal, _ = open_log(disk, options)
    for index in range(1, 101):
        wal.write([append(1, index, index)])
        wal.sync()
    wal.close()
    for _ in range(10):
        disk.kill()
        wal, recovery = open_log(disk, options)
        assert indexes(recovery, 1) == span(1, 100)
        assert wal.segment_count == 1
    assert len(segment_files(disk)) <= 5


def test_open_rejects_log_of_another_identity(disk: MemoryFileSystem) -> None:
    """A different node ID, cluster or UUID raises IdentityMismatch and does not increment the incarnation."""
    open_log(disk)[0].close()
    other = Identity(cluster=b"c" * 16, node=2, node_uuid=b"u" * 16)
    for wrong in (
        other,
        Identity(cluster=b"x" * 16, node=1, node_uuid=b"u" * 16),
        Identity(cluster=b"c" * 16, node=1, node_uuid=b"y" * 16),
    ):
        with pytest.raises(IdentityMismatch, match="belongs to node 1"):
            Wal.open(disk, DIRECTORY, wrong, OPTIONS)
    assert Wal.open(disk, DIRECTORY, IDENTITY, OPTIONS)[1].incarnation == 2


def test_payload_with_wrong_crc_is_fatal(disk: MemoryFileSystem) -> None:
    """The write raises, and the log then rejects a sync. Earlier entries are still recovered."""
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 1)])
    wal.sync()
    with pytest.raises(InvariantViolated, match="index 2 does not match its CRC"):
        wal.write([GroupAppend(group=1, entries=(Entry(1, 2, EntryKind.NORMAL, b"abc", 1),))])
    with pytest.raises(StorageFailed):
        wal.sync()
    assert indexes(reopen(disk), 1) == span(1, 1)


@pytest.mark.parametrize("bad", [append(1, 3, 3), append(2, 2, 2)])
def test_index_gap_is_fatal(disk: MemoryFileSystem, bad: GroupAppend) -> None:
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 1)])
    with pytest.raises(InvariantViolated, match="leaves a gap"):
        wal.write([bad])
    with pytest.raises(StorageFailed):
        wal.write([append(1, 2, 2)])


def test_large_payloads_are_written_without_copying(disk: MemoryFileSystem) -> None:
    """`pwrite` receives the original payload objects of three 1 MiB entries."""
    wal, _ = open_log(disk, WalOptions(reserve_bytes=64 << 10, segment_bytes=16 << 20))
    seen: list[object] = []
    active = wal._active
    assert active is not None
    write = active.prepared.file.pwrite
    active.prepared.file.pwrite = lambda buffers, offset: (seen.extend(buffers), write(buffers, offset))[1]  # type: ignore[method-assign]
    large = entries(1, 3, size=1 << 20)
    wal.write([GroupAppend(group=1, entries=large)])
    assert all(any(each.payload is buffer for buffer in seen) for each in large)


def test_closed_log_rejects_writes(disk: MemoryFileSystem) -> None:
    """After `close()`, writing, syncing and `idle()` raise StorageFailed. A second `close()` and `prepare()` are
    harmless.
    """
    wal, _ = open_log(disk)
    wal.close()
    wal.close()
    wal.prepare()
    for call in (lambda: wal.write([append(1, 1, 1)]), wal.sync, wal.idle):
        with pytest.raises(StorageFailed, match="closed"):
            call()


def test_options_validation_reports_all_problems() -> None:
    with pytest.raises(ValueError, match=r"segment_bytes is 5.*reserve_bytes.*spare_segments is -1"):
        WalOptions(segment_bytes=5, spare_segments=-1).validate()


def test_log_reuses_segment_files_after_compaction(disk: MemoryFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log grows and is compacted four times. The last two cycles create no files, which avoids the cost of
    zeroing them.
    """
    created: list[str] = []
    original_create = SegmentPool._create

    def create(pool: SegmentPool, capacity: int, path: str) -> File:
        created.append(path)
        return original_create(pool, capacity, path)

    monkeypatch.setattr(SegmentPool, "_create", create)
    options = replace(OPTIONS, retired_segments_max=1)
    wal, _ = open_log(disk, options)
    counts = []
    for cycle in range(4):
        first = 400 * cycle + 1
        for index in range(first, first + 400, 10):
            wal.write([append(1, index, index + 9, size=1000)])
            wal.sync()
            wal.prepare()
        assert wal.segment_count > 5
        wal.write([install(1, first + 399)])
        wal.sync()
        wal.release(1, first + 400)
        wal.sync()
        wal.prepare()
        counts.append(len(created))
    assert counts[0] > 5
    assert counts[0] <= counts[1] <= counts[0] + 1  # The second cycle starts in the middle of a segment.
    assert counts[2:] == [counts[1]] * 2


def test_write_burst_after_idle_creates_no_file(disk: MemoryFileSystem) -> None:
    """An idle log prepares enough spares for the next rotation. Zeroing a file during a burst would halve disk
    bandwidth.
    """
    wal, _ = open_log(disk)
    last = 0
    for _ in range(3):
        wal.idle()
        wal.prepare()
        files, segments = set(segment_files(disk)), wal.segment_count
        while wal.segment_count == segments:
            wal.write([append(1, last + 1, last + 10, size=1000)])
            wal.sync()
            wal.prepare()
            last += 10
        assert set(segment_files(disk)) == files


def test_segments_full_of_live_entries_are_not_rewritten(disk: MemoryFileSystem) -> None:
    """Only mostly empty segments count toward `held_segments_max`. A busy group's long log stays in place, while an
    idle group's entries are rewritten.
    """
    options = replace(OPTIONS, held_segments_max=4)
    wal, _ = open_log(disk, options)
    wal.write([append(2, 1, 3)])
    for first in range(1, 161, 10):
        wal.write([append(1, first, first + 9, size=1000)])
        wal.sync()
    wal.write([install(1, 150)])
    wal.sync()
    wal.release(1, 151)  # Group 2's entries still keep the first segment alive.
    for first in range(161, 801, 10):
        wal.write([append(1, first, first + 9, size=1000)])
        wal.sync()
        wanted = wal._rewriter._wanted
        assert wanted is None or {group for group, _, _ in wanted.entries} == {2}, "only group 2 may move"
    assert wal.segment_count > 10
    wal.write([install(1, 800)])
    wal.sync()
    wal.release(1, 801)
    for turn, first in enumerate(range(801, 1161, 10), 4):
        idle = append(2, turn, turn, size=10)
        wal.write([append(1, first, first + 9, size=1000), install(1, first + 9), idle])
        wal.sync()
        wal.release(1, first + 10)
        if wal._rewriter.segment:
            return
    pytest.fail("the idle group's entries were never rewritten")
