"""`Wal.load` reads entry payloads back from disk while the log is being written."""

from collections.abc import Callable

import pytest

from paramserver.consensus.core.interface import Entry, EntryKind
from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.storage.interface import File, GroupAppend
from paramserver.consensus.storage.memory import MemoryFileSystem
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import OPTIONS, append, entries, entry, install, open_log, segment_files

NO_RECOVERED_PAYLOADS = WalOptions(
    segment_bytes=64 << 10,
    flush_bytes_max=32 << 10,
    reserve_bytes=32 << 10,
    open_copy_bytes_max=0,
    recovered_bytes_max=0,
)


def unloaded(*loaded_entries: Entry) -> list[Entry]:
    """Return the entries without their payloads."""
    return [each.left_out() for each in loaded_entries]


class Reads:
    """Counts reads of newly opened files, and calls `before` ahead of the first read."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, before: Callable[[], None] = lambda: None) -> None:
        self.count = 0
        original_open = MemoryFileSystem.open

        def open_counting(disk: MemoryFileSystem, path: str, *, create: bool = False) -> File:
            file = original_open(disk, path, create=create)
            pread = file.pread

            def counting(length: int, offset: int) -> bytes:
                self.count += 1
                if self.count == 1:
                    before()
                return pread(length, offset)

            file.pread = counting  # type: ignore[method-assign]
            return file

        monkeypatch.setattr(MemoryFileSystem, "open", open_counting)


@pytest.fixture
def disk() -> MemoryFileSystem:
    return MemoryFileSystem()


def test_load_returns_entries_across_batches_and_segments(disk: MemoryFileSystem) -> None:
    """Two groups interleave 40 entries each over several segments. `load` restores every payload and passes through
    entries that were not unloaded.
    """
    wal, _ = open_log(disk)
    for index in range(1, 41, 2):
        wal.write([append(1, index, index + 1, size=5000), append(2, index, index + 1, size=10)])
    assert wal.segment_count > 2
    for group, size in ((1, 5000), (2, 10)):
        loaded_entries = entries(1, 40, size=size)
        assert wal.load(group, unloaded(*loaded_entries)) == loaded_entries
    mixed = (entry(3, kind=EntryKind.CONFIGURATION), *entries(4, 5, size=5000), entry(6, size=0))
    assert unloaded(*mixed)[0] is mixed[0], "a configuration entry must keep its payload"
    assert wal.load(1, unloaded(*mixed)) == mixed


def test_adjacent_small_entries_are_loaded_in_one_read(disk: MemoryFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 100, size=20)])
    reads = Reads(monkeypatch)
    assert wal.load(1, unloaded(*entries(1, 100, size=20))) == entries(1, 100, size=20)
    assert reads.count == 1


def test_load_returns_none_for_entries_no_longer_in_log(disk: MemoryFileSystem) -> None:
    """Overwritten, released and deleted entries cannot be loaded, while the remaining entries can."""
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 9), append(2, 1, 9), append(3, 1, 9)])
    wal.write([append(1, 5, 6, term=2), install(2, 4), install(3, 20, term=2)])
    wal.sync()
    wal.release(2, 5)
    assert wal.load(1, unloaded(*entries(5, 5))) is None, "overwritten by another term"
    assert wal.load(1, unloaded(*entries(7, 7))) is None, "truncated"
    assert wal.load(1, unloaded(*entries(4, 4), *entries(5, 6, term=2))) == (*entries(4, 4), *entries(5, 6, term=2))
    assert wal.load(2, unloaded(*entries(4, 5))) is None, "released"
    assert wal.load(2, unloaded(*entries(5, 9))) == entries(5, 9)
    assert wal.load(3, unloaded(*entries(9, 9))) is None, "replaced by a conflicting snapshot"
    assert wal.load(7, unloaded(*entries(1, 1))) is None, "no such group"
    wal.write([GroupAppend(group=1, tombstone=1)])
    assert wal.load(1, unloaded(*entries(1, 1))) is None, "its replica was deleted"


def test_entries_can_be_loaded_after_recovery_moves_them(disk: MemoryFileSystem) -> None:
    """The log is reopened with different options, some of which copy entries to a new segment. All stay readable."""
    wal, _ = open_log(disk, NO_RECOVERED_PAYLOADS)
    wal.write([append(1, 1, 30, size=3000), append(2, 1, 3)])
    wal.sync()
    for options in (
        NO_RECOVERED_PAYLOADS,
        OPTIONS,
        NO_RECOVERED_PAYLOADS,
        WalOptions(segment_bytes=256 << 10, reserve_bytes=32 << 10),
    ):
        disk.kill()
        wal, recovery = open_log(disk, options)
        recovered = recovery.groups[1].entries
        held = sum(len(each.payload) for each in recovered)
        assert held == min(90_000, options.recovered_bytes_max)
        assert [each.stored_bytes or len(each.payload) for each in recovered] == [3000] * 30
        assert wal.load(1, recovered) == entries(1, 30, size=3000)
        assert wal.load(2, unloaded(*recovery.groups[2].entries)) == entries(1, 3)


def test_recovery_loads_only_newest_payloads_up_to_limit(disk: MemoryFileSystem) -> None:
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 30, size=1000)])
    wal.sync()
    disk.kill()
    _, recovery = open_log(disk, WalOptions(segment_bytes=64 << 10, reserve_bytes=32 << 10, recovered_bytes_max=4500))
    assert [each.index for each in recovery.groups[1].entries if len(each.payload)] == [27, 28, 29, 30]


def test_load_returns_none_if_segment_is_recycled_during_read(
    disk: MemoryFileSystem, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The entries are released and their file is reused between the lookup and the read. This is not reported as
    corruption.
    """
    options = WalOptions(segment_bytes=64 << 10, reserve_bytes=32 << 10, retired_segments_max=8)
    wal, _ = open_log(disk, options)
    wal.write([append(1, 1, 10, size=5000)])

    def recycle() -> None:
        wal.write([append(1, 11, 20, size=5000), install(1, 20)])
        wal.sync()
        wal.release(1, 21)
        for index in range(21, 61, 10):
            wal.write([append(1, index, index + 9, size=5000)])
            wal.sync()

    Reads(monkeypatch, before=recycle)
    assert wal.load(1, unloaded(*entries(1, 10, size=5000))) is None


def test_load_finds_entries_that_move_during_read(disk: MemoryFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    """The entries are rewritten to a new segment between the lookup and the read, and still load (W4 segment-heads)."""
    options = WalOptions(segment_bytes=64 << 10, reserve_bytes=32 << 10, held_segments_max=0, open_copy_bytes_max=0)
    wal, _ = open_log(disk, options)
    wal.write([append(2, 1, 2, size=1000), append(1, 1, 10, size=5000)])
    before = wal._groups[2].place(1, 1)

    def move() -> None:
        for index in range(11, 101, 10):
            wal.write([append(1, index, index + 9, size=5000), install(1, index + 9)])
            wal.sync()
            wal.release(1, index + 10)
            wal.prepare()

    Reads(monkeypatch, before=move)
    assert wal.load(2, unloaded(*entries(1, 2, size=1000))) == entries(1, 2, size=1000)
    assert wal._groups[2].place(1, 1) != before


def corrupt_entry_3(wal: Wal, disk: MemoryFileSystem) -> None:
    place = wal._groups[1].place(3, 1)
    assert place is not None
    disk.flip_bit(segment_files(disk)[place[0]], place[1] + 7)


def test_loading_corrupt_entry_raises(disk: MemoryFileSystem) -> None:
    """The read raises StorageFailed, and the next start marks the group forgetful (W7 forgetful-replicas)."""
    wal, _ = open_log(disk)
    wal.write([append(1, 1, 5)])
    wal.sync()
    wal.idle()
    corrupt_entry_3(wal, disk)
    assert wal.load(1, unloaded(*entries(4, 5))) == entries(4, 5)
    with pytest.raises(StorageFailed, match=r"is damaged: cannot read entries 2 to 4 of group 1: entry 3 at offset"):
        wal.load(1, unloaded(*entries(2, 4)))
    disk.kill()
    _, recovery = open_log(disk)
    assert recovery.groups[1].forgetful


def test_read_error_during_load_raises_storage_failed(disk: MemoryFileSystem, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk returns an I/O error while entries are read back. `load` raises StorageFailed with the system's
    message.
    """

    def fail() -> None:
        raise OSError(5, "Input/output error")

    wal, _ = open_log(disk)
    wal.write([append(1, 1, 5)])
    Reads(monkeypatch, before=fail)
    with pytest.raises(StorageFailed, match="Input/output error"):
        wal.load(1, unloaded(*entries(2, 4)))
