"""Log recovery distinguishes torn writes, corruption and stale records in recycled files.

Each segment starts with a head, which repeats the state of every group, including its term and vote.

Fault: a torn tail, a flipped bit in the log. Invariants: W1 verifiable-records, W2 tail-or-damage, W7
forgetful-replicas.

Covers these bugs: damage_taken_for_a_tear, recycled_records_verify.
"""

import random
from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import Configuration, HardState
from paramserver.consensus.storage.errors import LogLost, UnknownFormat
from paramserver.consensus.storage.interface import Creation, GroupAppend, Recovery
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.wal.records import HEADER_BYTES, Kind, find_headers
from tests.unit.consensus.storage.corruption_helpers import active_path, number_of
from tests.unit.consensus.storage.logs import (
    OPTIONS,
    append,
    entries,
    indexes,
    install,
    open_log,
    reopen,
    segment_files,
    snapshot,
    span,
    vote,
)

KEEP = replace(OPTIONS, spare_segments=2)


def three_batches() -> tuple[MemoryFileSystem, str, list[int]]:
    """Write and sync three batches for two groups. No later batch proves that the third one was durable.

    Returns the disk, the segment's path and the four batch boundaries.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    assert wal._active is not None
    ends = []
    for number in range(3):
        ends.append(wal._active.end)
        first = 1 + number * 3
        wal.write([append(1, first, first + 2), vote(1, number + 1), append(2, first, first + 2, size=700)])
        wal.sync()
    return disk, active_path(wal), [*ends, wal._active.end]


def state(recovery: Recovery) -> dict[int, tuple[HardState, list[tuple[int, int]]]]:
    return {group: (recovery.groups[group].hard_state, indexes(recovery, group)) for group in recovery.groups}


def copy_of(disk: MemoryFileSystem) -> MemoryFileSystem:
    other = MemoryFileSystem()
    other.mkdir("/data/wal")
    for path in segment_files(disk).values():
        other.open(path, create=True)
        other.overwrite(path, disk.read(path))
    other.sync_directory("/data/wal")
    return other


def test_torn_last_batch_is_discarded() -> None:
    """The last batch is zeroed from various offsets. Recovery returns the first two batches and reports no
    corruption.
    """
    disk, path, ends = three_batches()
    data = disk.read(path)
    used = len(data[ends[2] : ends[3]].rstrip(b"\0"))
    offsets = [*range(0, used, 29), *range(min(200, used)), *range(used - 100, used)]
    for cut in offsets:
        torn = copy_of(disk)
        torn.overwrite(path, bytes(ends[3] - ends[2] - cut), ends[2] + cut)
        recovery = open_log(torn)[1]
        assert state(recovery) == {1: (HardState(2, 1), span(1, 6)), 2: (HardState(), span(1, 6))}
        assert recovery.damage == ""
        assert recovery.warnings == ()
        assert (recovery.discarded_tail_bytes > 0) == (cut >= HEADER_BYTES)


def test_torn_last_batch_followed_by_random_bytes_is_discarded() -> None:
    """The last of three batches is overwritten with random bytes from various offsets. Recovery always returns the
    state after the second batch.
    """
    disk, path, ends = three_batches()
    rng = random.Random(1)
    for cut in range(0, ends[3] - ends[2], 97):
        torn = copy_of(disk)
        torn.overwrite(path, rng.randbytes(ends[3] - ends[2] - cut), ends[2] + cut)
        recovery = open_log(torn)[1]
        assert state(recovery)[1] == (HardState(2, 1), span(1, 6))


def test_bit_flip_in_last_batch_is_treated_as_torn_write() -> None:
    disk, path, ends = three_batches()
    for offset in range(ends[2], ends[3], 41):
        torn = copy_of(disk)
        torn.flip_bit(path, offset, offset % 8)
        assert state(open_log(torn)[1])[2] == (HardState(), span(1, 6))


def test_bit_flip_before_last_batch_is_always_reported() -> None:
    """Recovery either marks the affected group as corrupt, or warns and returns the complete state. A second start
    never hides a loss.
    """
    disk, path, ends = three_batches()
    intact = state(open_log(copy_of(disk))[1])
    reports = {"group": 0, "warning": 0}
    rng = random.Random(2)
    for offset in [*range(ends[0], ends[2], 31), *(rng.randrange(ends[0], ends[2]) for _ in range(100))]:
        corrupted = copy_of(disk)
        corrupted.flip_bit(path, offset, offset % 8)
        first = open_log(corrupted)[1]
        corrupted.crash(random.Random(offset))
        for recovery in (first, open_log(corrupted)[1]):
            damaged = {number for number, group in recovery.groups.items() if group.damage}
            assert recovery.damage == "", "the affected group must be identifiable"
            if damaged:
                reports["group"] += 1
                assert all(state(recovery)[number] == intact[number] for number in intact if number not in damaged)
            else:
                reports["warning"] += 1
                assert recovery.warnings or recovery is not first, "the first start must warn"
                assert state(recovery) == intact
    assert all(reports.values()), reports


def test_corrupt_entry_affects_only_its_group() -> None:
    """Entry 5 of group 2 is corrupt. That group keeps entries 1 to 4 and stays forgetful, while group 1 works
    normally.
    """
    disk, path, ends = three_batches()
    data = disk.read(path)
    hit = next(
        header
        for header in find_headers(data, ends[1], number_of(path))
        if (header.kind, header.group, header.index) == (Kind.ENTRY, 2, 5)
    )
    disk.flip_bit(path, hit.payload_offset + 10)
    disk.kill()
    wal, recovery = open_log(disk)
    assert recovery.damage == ""
    assert recovery.groups[1].damage == ""
    assert not recovery.groups[1].forgetful
    assert recovery.groups[2].forgetful
    assert not recovery.groups[2].hard_state_lost
    assert "group 2: 1 log entries from index 5 on are damaged" in recovery.groups[2].damage
    assert f"segment {number_of(path)} offset" in recovery.groups[2].damage
    assert indexes(recovery, 1) == span(1, 9)
    assert indexes(recovery, 2) == span(1, 4)
    for first in range(10, 200, 10):
        wal.write([append(1, first, first + 9, size=900)])
        wal.sync()
    wal.write([install(1, 199)])
    wal.sync()
    wal.release(1, 200)
    wal.close()
    again = open_log(disk)[1]
    assert again.groups[2].forgetful
    assert "marked by an earlier start" in again.groups[2].damage
    assert indexes(again, 2) == span(1, 4)
    assert not again.warnings, "the corrupt segment must have been released"


def test_forgetful_flag_is_durable_when_recovery_returns() -> None:
    """Recovery rewrites the surviving entries, so only the flag records the loss. It survives an immediate power cut
    (W7 forgetful-replicas).
    """
    disk, path, ends = three_batches()
    hit = next(each for each in find_headers(disk.read(path), ends[1], number_of(path)) if each.kind is Kind.ENTRY)
    disk.flip_bit(path, hit.payload_offset)
    disk.kill()
    first = open_log(disk)[1]
    assert first.groups[hit.group].forgetful
    disk.crash(random.Random(5))
    again = open_log(disk)[1]
    assert again.groups[hit.group].forgetful
    assert again.groups[hit.group].entries == first.groups[hit.group].entries
    assert again.groups[hit.group].hard_state == first.groups[hit.group].hard_state


def test_group_stays_forgetful_until_flag_is_cleared() -> None:
    """Writing the lost entries again is not enough. The group recovers as intact only after `clear_forgetful`."""
    disk, path, ends = three_batches()
    hit = next(each for each in find_headers(disk.read(path), ends[0], number_of(path)) if each.group == 2)
    disk.flip_bit(path, hit.payload_offset)
    disk.kill()
    wal, recovery = open_log(disk)
    assert (recovery.groups[2].forgetful, recovery.groups[2].entries) == (True, ())
    wal.write([append(2, 1, 12)])
    wal.sync()
    assert reopen(disk).groups[2].forgetful, "new entries alone must not clear the flag"
    disk.kill()
    wal, _ = open_log(disk)
    wal.write([GroupAppend(group=2, entries=entries(13, 13), clear_forgetful=True)])
    wal.sync()
    group = reopen(disk).groups[2]
    assert (group.forgetful, group.damage, indexes(reopen(disk), 2)) == (False, "", span(1, 13))


def test_forget_record_empties_group_and_marks_it_forgetful() -> None:
    """A `forget` record, used for an unreadable snapshot, keeps only the term and vote. The group can then be
    resynchronized.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 9), vote(1, 4, 2, 8), append(2, 1, 9)])
    wal.write([install(1, 7)])
    wal.sync()
    wal.write([GroupAppend(group=1, forget=True)])
    wal.sync()
    for _ in range(3):
        group = reopen(disk).groups[1]
        assert (group.forgetful, group.hard_state_lost, group.snapshot, group.entries) == (True, False, None, ())
        assert group.hard_state == HardState(4, 2, 0)
    disk.kill()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 3, term=4)])
    wal.write([GroupAppend(group=1, install=snapshot(8, 4), entries=entries(9, 11, 4), clear_forgetful=True)])
    wal.sync()
    recovery = reopen(disk)
    assert recovery.groups[1].snapshot == snapshot(8, 4)
    assert (recovery.groups[1].damage, indexes(recovery, 1)) == ("", span(9, 11, 4))


def test_corrupt_snapshot_record_leaves_only_term_and_vote() -> None:
    """Without the record, recovery could join entries from before and after the snapshot. It discards both instead."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 20)])
    wal.sync()
    wal.write([GroupAppend(group=1, install=snapshot(10, 3), hard_state=HardState(3, 0, 10))])
    wal.sync()
    wal.write([GroupAppend(group=1, entries=entries(11, 14, 3))])
    wal.idle()
    path = active_path(wal)
    hit = next(each for each in find_headers(disk.read(path), 0, number_of(path)) if each.kind is Kind.SNAPSHOT)
    disk.flip_bit(path, hit.payload_offset)
    for _ in range(2):
        group = reopen(disk).groups[1]
        assert (group.forgetful, group.hard_state_lost, group.snapshot, group.entries) == (True, False, None, ())
        assert group.hard_state == HardState(3, 0, 0)


def test_corrupt_vote_is_harmless_if_recorded_again_later() -> None:
    """A group stays intact if a later vote record or segment head supersedes the corrupt vote record."""
    disk, path, ends = three_batches()
    data = disk.read(path)
    hit = next(
        header
        for header in find_headers(data, ends[1], number_of(path))
        if header.kind is Kind.HARD_STATE and header.group == 1
    )
    torn = copy_of(disk)
    torn.flip_bit(path, hit.offset + 20)
    later = open_log(torn)[1]
    assert later.groups[1].damage == "", "a later record holds the term and vote"
    assert later.warnings
    disk.overwrite(path, bytes(ends[3] - ends[2]), ends[2])
    disk.kill()
    wal, _ = open_log(disk)
    wal.close()
    disk.flip_bit(path, hit.offset + 20)
    assert open_log(disk)[1].groups[1].damage == "", "the next segment's head holds the term and vote"


def test_losing_only_vote_record_requires_replacing_replica() -> None:
    """The only copy of a vote is corrupt. Every later start reports `hard_state_lost`."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([vote(1, 9, 2), append(1, 1, 2, term=9)])
    wal.idle()
    path = active_path(wal)
    hit = next(header for header in find_headers(disk.read(path), 0, number_of(path)) if header.kind is Kind.HARD_STATE)
    disk.flip_bit(path, hit.payload_offset)
    for _ in range(3):
        disk.kill()
        group = open_log(disk)[1].groups[1]
        assert group.forgetful
        assert group.hard_state_lost
        assert "it must not run under its old id: its replica must be replaced" in group.damage


def test_unreadable_batch_makes_every_group_forgetful() -> None:
    """An entire batch is zeroed, so it could have held anything. Both groups drop all later entries, and only the
    group with a later vote record keeps its vote (W7 forgetful-replicas).
    """
    disk, path, ends = three_batches()
    disk.overwrite(path, bytes(ends[2] - ends[1]), ends[1])
    disk.kill()
    wal, recovery = open_log(disk)
    assert "any group may be affected" in recovery.damage
    assert "every replica of this node must be replaced" in recovery.damage
    assert {number: group.forgetful for number, group in recovery.groups.items()} == {1: True, 2: True}
    assert state(recovery) == {1: (HardState(3, 1), span(1, 3)), 2: (HardState(), span(1, 3))}
    assert {number: group.hard_state_lost for number, group in recovery.groups.items()} == {1: False, 2: True}
    wal.write([append(1, 4, 6)])
    wal.close()
    again = reopen(disk)
    assert again.damage, "an unknown group may have voted in the lost batch"
    assert {number: group.forgetful for number, group in again.groups.items()} == {1: True, 2: True}
    assert again.groups[2].hard_state_lost


def test_group_first_seen_after_unreadable_batch_has_lost_its_vote() -> None:
    """The group may have voted in that batch (simulator seed 550696). A group with a later creation record is
    intact.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(2, 1, 1)])
    wal.sync()
    assert wal._active is not None
    start = wal._active.end
    wal.write([vote(1, 1, 1), append(1, 1, 1)])
    wal.sync()
    end = wal._active.end
    wal.write([append(1, 2, 2), GroupAppend(group=3, create=Creation(65536, Configuration((65536,))))])
    wal.write([append(3, 1, 1)])
    wal.idle()
    disk.overwrite(active_path(wal), bytes(end - start), start)
    recovery = reopen(disk)
    assert {number: group.hard_state_lost for number, group in recovery.groups.items()} == {1: True, 2: True, 3: False}
    assert recovery.groups[1].forgetful
    assert not recovery.groups[3].forgetful


def test_entries_after_unreadable_batch_are_discarded() -> None:
    """The lost batch replaced entry 3, so entry 4 of the new term must not follow the old entry 3."""
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 3), vote(1, 1)])
    wal.sync()
    assert wal._active is not None
    start = wal._active.end
    wal.write([append(1, 3, 3, term=2), vote(1, 2)])
    wal.sync()
    end = wal._active.end
    wal.write([append(1, 4, 4, term=2), vote(1, 2, 0, 4)])
    wal.idle()
    disk.overwrite(active_path(wal), bytes(end - start), start)
    recovery = reopen(disk)
    assert indexes(recovery, 1) == span(1, 3)
    assert recovery.groups[1].forgetful
    assert recovery.groups[1].hard_state == HardState(2, 0, 3)


def test_later_segment_head_limits_loss_from_unreadable_batch() -> None:
    """A batch in an older segment is zeroed. The newest head restores both votes, so only group 1's entries are
    lost.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 5, size=5_000), vote(1, 1)])
    wal.sync()
    assert wal._active is not None
    path, start = active_path(wal), wal._active.end
    wal.write([append(1, 6, 7), vote(2, 5, 3)])
    wal.sync()
    end = wal._active.end
    for first in range(8, 60, 10):
        wal.write([append(1, first, first + 9, size=1_500)])
        wal.sync()
    assert active_path(wal) != path
    disk.overwrite(path, bytes(end - start), start)
    recovery = reopen(disk)
    assert recovery.damage == ""
    assert (recovery.groups[2].damage, recovery.groups[2].hard_state) == ("", HardState(5, 3))
    assert (recovery.groups[1].forgetful, recovery.groups[1].hard_state_lost) == (True, False)
    assert indexes(recovery, 1) == span(1, 5)


def test_bit_flip_in_segment_head_loses_no_vote() -> None:
    """The head is stored twice, so all votes survive a single bit flip in a segment's first batch."""
    disk, _, _ = three_batches()
    disk.kill()
    wal, _ = open_log(disk)
    path = active_path(wal)
    assert wal._active is not None
    end = wal._active.end
    wal.idle()
    wal.write([vote(3, 1)])
    wal.sync()
    for offset in range(0, end, 61):
        corrupted = copy_of(disk)
        corrupted.flip_bit(path, offset, offset % 8)
        recovery = open_log(corrupted)[1]
        assert recovery.damage == ""
        assert not any(group.hard_state_lost for group in recovery.groups.values())
        assert {number: group.hard_state for number, group in recovery.groups.items()} == {
            1: HardState(3, 1),
            2: HardState(),
            3: HardState(1, 1),
        }


def test_log_without_readable_head_is_rejected_unmodified() -> None:
    """The first 4 KiB of the segment are zeroed. Opening the log raises, recommends replacing the node and leaves
    the file unchanged.
    """
    disk, path, _ = three_batches()
    disk.overwrite(path, bytes(4096))
    disk.kill()
    before = disk.read(path)
    with pytest.raises(LogLost, match="paramserver node replace"):
        open_log(disk)
    assert disk.read(path) == before


def test_losing_newest_segment_head_loses_every_groups_vote() -> None:
    """Both copies of the newest head are zeroed. Recovery reports `hard_state_lost` for all groups."""
    disk, _, _ = three_batches()
    disk.kill()
    wal, _ = open_log(disk, KEEP)
    assert wal._active is not None
    end = wal._active.end
    wal.write([append(1, 10, 12)])
    wal.sync()
    wal.write([append(1, 13, 13)])
    wal.sync()
    disk.overwrite(active_path(wal), bytes(end))
    disk.kill()
    recovery = open_log(disk, KEEP)[1]
    assert recovery.damage
    assert all(group.hard_state_lost for group in recovery.groups.values())
    assert recovery.groups


@pytest.mark.parametrize("seed", range(20))
def test_a_start_with_a_destroyed_head_is_never_counted_again(seed: int) -> None:
    """The heads of up to five starts are zeroed. The next start has a higher incarnation than all of them."""
    source = random.Random(seed)
    disk, _, _ = three_batches()
    heads = []
    for _ in range(source.randint(1, 5)):
        disk.kill()
        wal, lost = open_log(disk, KEEP)
        assert wal._active is not None
        heads.append((active_path(wal), wal._active.end))
        for term in range(source.randint(0, 2)):
            wal.write([vote(3, 10 * lost.incarnation + term)])
            wal.sync()
    wal.idle()
    for path, end in heads:
        if disk.exists(path):
            disk.overwrite(path, bytes(end))
    recovery = reopen(disk, KEEP)
    assert recovery.incarnation > lost.incarnation
    assert recovery.damage
    assert all(group.hard_state_lost for group in recovery.groups.values())


def test_missing_segment_affects_only_groups_with_entries_in_it() -> None:
    """A segment in the middle of the log is deleted. Group 1 had entries in it and is reported as corrupt, while
    group 2 keeps its latest vote.
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    for first in range(1, 200, 10):
        wal.write([append(1, first, first + 9, size=900), vote(2, first)])
        wal.sync()
    numbers = [row.number for row in wal._segments]
    assert len(numbers) > 2
    disk.unlink(segment_files(disk)[numbers[1]])
    disk.kill()
    recovery = open_log(disk)[1]
    assert recovery.groups[1].damage
    assert recovery.groups[2].damage == ""
    assert recovery.groups[2].hard_state == HardState(191, 1, 0)


def test_records_do_not_verify_at_another_segment_or_offset() -> None:
    """Recovery ignores valid records that appear under another segment number or at another offset
    (bug: recycled_records_verify).
    """
    disk, path, ends = three_batches()
    data = disk.read(path)
    assert len(list(find_headers(data, 0, number_of(path)))) > 20
    assert list(find_headers(data, 0, number_of(path) + 1)) == []
    shifted = data[: ends[3]] + data[ends[2] : ends[3]] + data[ends[3] + ends[3] - ends[2] :]
    assert list(find_headers(shifted, ends[3], number_of(path))) == []
    misdirected = copy_of(disk)
    misdirected.overwrite(path, data[ends[0] : ends[1]], ends[2])
    assert state(open_log(misdirected)[1]) == {1: (HardState(2, 1), span(1, 6)), 2: (HardState(), span(1, 6))}


def test_stale_records_in_recycled_segment_are_ignored() -> None:
    """A recycled file still holds complete old batches after its new tail. Recovery returns only the current state
    (bug: recycled_records_verify).
    """
    disk = MemoryFileSystem()
    wal, _ = open_log(disk)
    recycled = False
    seen: set[int] = set()
    for last in range(1, 81):
        wal.write([GroupAppend(group=1, entries=entries(last, last, 1, 2_000))])
        wal.sync()
        wal.write([install(1, last)])
        wal.sync()
        wal.release(1, last + 1)
        wal.prepare()
        assert wal._active is not None
        number, end = wal._active.prepared.number, wal._active.end
        stale = disk.read(active_path(wal))[end:]
        if b"PSWL" in stale:
            recycled = True
            other = copy_of(disk)
            recovery = open_log(other)[1]
            assert recovery.damage == ""
            snapshot = recovery.groups[1].snapshot
            assert snapshot is not None
            assert (snapshot.index, recovery.groups[1].entries) == (last, ())
        seen.add(number)
    assert recycled
    assert len(seen) > 3


def test_newer_record_format_is_rejected_unmodified(monkeypatch: pytest.MonkeyPatch) -> None:
    """The log was written with record format 9. Opening it raises UnknownFormat and changes no segment."""
    disk = MemoryFileSystem()
    monkeypatch.setattr("paramserver.consensus.storage.wal.records.FORMAT_VERSION", 9)
    open_log(disk)[0].close()
    monkeypatch.undo()
    before = {path: disk.read(path) for path in segment_files(disk).values()}
    with pytest.raises(UnknownFormat, match="version 9"):
        open_log(disk)
    assert {path: disk.read(path) for path in segment_files(disk).values()} == before


def test_newer_head_format_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = MemoryFileSystem()
    monkeypatch.setattr("paramserver.consensus.storage.wal.tables.HEAD_VERSION", 9)
    open_log(disk)[0].close()
    monkeypatch.undo()
    with pytest.raises(UnknownFormat, match="head of version 9"):
        open_log(disk)


@pytest.mark.parametrize("first", range(0, 150, 50))
def test_random_corruption_never_causes_silent_loss(first: int) -> None:
    """Random ranges before the log's tail are overwritten, and files are truncated. Recovery returns a correct
    prefix of each log, and reports any loss.
    """
    for seed in range(first, first + 50):
        rng = random.Random(seed)
        disk = MemoryFileSystem()
        wal, _ = open_log(disk)
        for first in range(1, 160, 10):
            wal.write([append(1, first, first + 9, size=700), append(2, first, first + 9, size=5), vote(2, first)])
            assert wal._active is not None
            last, last_end = active_path(wal), wal._active.end
            wal.sync()
        wal.close()
        disk.kill()
        paths = list(segment_files(disk).values())
        for _ in range(rng.randrange(1, 6)):
            path = rng.choice(paths)
            length = rng.choice([1, 8, 64, 600, 5000])
            garbage = rng.choice([bytes(length), rng.randbytes(length)])
            at = rng.randrange(0, last_end - 12_288 if path == last else 60_000)
            disk.overwrite(path, garbage[: last_end - 12_288 - at] if path == last else garbage, at)
        if rng.randrange(4) == 0:
            path = rng.choice([path for path in paths if path != last])
            intact = disk.read(path)
            disk.unlink(path)
            disk.open(path, create=True)
            disk.overwrite(path, intact[: rng.randrange(0, len(intact))])
        for _ in range(2):
            disk.kill()
            recovery = open_log(disk)[1]
            for number, group in recovery.groups.items():
                recovered = indexes(recovery, number)
                assert recovered == span(1, len(recovered))
                assert group.damage or recovery.warnings or recovered == span(1, 160)
