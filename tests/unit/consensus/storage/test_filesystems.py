"""The buffered, direct and in-memory file systems behave alike, and the in-memory one simulates faults."""

import errno
import os
import random
import threading
from contextlib import closing
from pathlib import Path
from unittest.mock import ANY, Mock

import pytest

from paramserver.consensus.storage.direct import DirectFileSystem
from paramserver.consensus.storage.filesystem import OsFile, OsFileSystem
from paramserver.consensus.storage.interface import FileSystem
from paramserver.consensus.storage.memory import MemoryFileSystem, PowerLost
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import IDENTITY, append, indexes, install, span, vote


@pytest.fixture(params=["os", "direct", "memory"])
def directory(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[FileSystem, str]:
    """Return each kind of file system, together with the path of an empty directory in it."""
    if request.param == "os":
        return OsFileSystem(), str(tmp_path)
    if request.param == "direct":
        return DirectFileSystem(), str(tmp_path)
    memory = MemoryFileSystem()
    memory.mkdir("/root")
    return memory, "/root"


def test_basic_file_and_directory_operations(directory: tuple[FileSystem, str]) -> None:
    """Creating, writing, reading, renaming and deleting files give the same results on all three file systems."""
    disk, root = directory
    base = f"{root}/a/b"
    disk.mkdir(base)
    disk.mkdir(base)
    assert disk.exists(base)
    assert disk.listdir(base) == []
    with pytest.raises(FileNotFoundError):
        disk.open(f"{base}/x")
    file = disk.open(f"{base}/x", create=True)
    file.preallocate(5000)
    assert file.size() == 5000
    file.pwrite([b"abc", b"", memoryview(b"def"), bytearray(b"ghi")], 10)  # type: ignore[list-item]
    file.pwrite([b"end"], 6000)
    file.datasync()
    assert file.pread(9, 10) == b"abcdefghi"
    assert file.pread(10, 5995) == b"\0\0\0\0\0end"
    assert file.pread(10, 9999) == b""
    file.close()
    disk.rename(f"{base}/x", f"{base}/y")
    disk.sync_directory(base)
    assert disk.listdir(base) == ["y"]
    assert disk.listdir(f"{root}/a") == ["b"]
    again = disk.open(f"{base}/y")
    assert again.size() == 6003
    again.close()
    disk.unlink(f"{base}/y")
    with pytest.raises(FileNotFoundError):
        disk.unlink(f"{base}/y")
    assert not disk.exists(f"{base}/y")


@pytest.mark.parametrize("disk", [OsFileSystem(), DirectFileSystem()], ids=["buffered", "direct"])
def test_preallocation_takes_real_space(disk: OsFileSystem, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log's reserve for a full disk is worthless as a sparse file, which the in-memory file system cannot show."""
    allocate = Mock(wraps=os.posix_fallocate)
    monkeypatch.setattr(os, "posix_fallocate", allocate)
    file = disk.open(str(tmp_path / "reserve"), create=True)
    file.preallocate(1 << 16, fill=False)
    file.close()
    allocate.assert_called_once_with(ANY, 0, 1 << 16)


def test_pwrite_accepts_more_buffers_than_one_system_call(directory: tuple[FileSystem, str]) -> None:
    """One `pwrite` call is given 3,000 buffers, some of them empty. Reading the file returns their concatenation."""
    disk, root = directory
    parts = [bytes([number % 256]) * (number % 7) for number in range(3000)]
    file = disk.open(f"{root}/many", create=True)
    file.pwrite(parts, 3)
    assert file.pread(1 << 20, 3) == b"".join(parts)
    file.close()
    file.close()


def test_pwrite_continues_after_short_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """With five bytes written per system call, all data still arrives. A call that writes nothing raises OSError."""
    real = os.pwritev

    def short(descriptor: int, buffers: list[bytes], offset: int) -> int:
        return real(descriptor, [b"".join(buffers)[:5]], offset)

    monkeypatch.setattr(os, "pwritev", short)
    file = OsFileSystem().open(f"{tmp_path}/x", create=True)
    file.pwrite([b"0123", b"", b"456789ab", b"cdef"], 0)
    assert file.pread(100, 0) == b"0123456789abcdef"
    monkeypatch.setattr(os, "pwritev", lambda *_: 0)
    with pytest.raises(OSError, match="wrote nothing"):
        file.pwrite([b"x"], 0)
    file.close()


def test_log_recovers_across_restarts_on_real_disk(tmp_path: Path) -> None:
    """Four incarnations write and compact a log. Each recovers its predecessor's state. At most 16 files remain,
    and a fifth incarnation recovers the final entries, snapshot and term from them.
    """
    options = WalOptions(segment_bytes=256 << 10, reserve_bytes=64 << 10)
    directory = f"{tmp_path}/data/wal"
    last = 0
    for incarnation in range(1, 5):
        wal, recovery = Wal.open(OsFileSystem(), directory, IDENTITY, options)
        assert recovery.incarnation == incarnation
        if last:
            assert indexes(recovery, 1) == span(last - 4, last)
            assert recovery.groups[2].hard_state.term == incarnation - 1
        for _ in range(10):
            wal.write([append(1, last + 1, last + 20, size=5000), vote(2, incarnation)])
            wal.sync()
            last += 20
            wal.write([install(1, last - 5)])
            wal.sync()
            wal.release(1, last - 4)
            wal.prepare()
        if incarnation % 2:
            wal.close()
    assert len(os.listdir(directory)) <= 16
    for path in Path(directory).iterdir():
        with closing(OsFileSystem().open(str(path))) as file:
            assert type(file) is OsFile
            assert file.pread(path.stat().st_size, 0) == path.read_bytes()
    wal, recovery = Wal.open(OsFileSystem(), directory, IDENTITY, options)
    wal.close()
    assert indexes(recovery, 1) == span(last - 4, last)
    assert (recovery.groups[1].snapshot.index, recovery.groups[2].hard_state.term) == (last - 5, 4)


def test_power_cut_loses_what_was_not_synced() -> None:
    """A simulated crash reverts an unsynced write, creation and rename, and invalidates open files."""
    disk = MemoryFileSystem()
    disk.mkdir("/d")
    file = disk.open("/d/x", create=True)
    file.pwrite([b"old"], 0)
    file.datasync()
    disk.sync_directory("/d")
    file.pwrite([b"new"], 0)
    disk.open("/d/y", create=True)
    disk.rename("/d/x", "/d/z")
    disk.crash(random.Random(1), torn=False)
    assert disk.listdir("/d") == ["x"]
    assert disk.read("/d/x") == b"old"
    with pytest.raises(OSError) as caught:
        file.size()
    assert caught.value.errno == errno.EBADF


def test_torn_writes_are_deterministic_per_seed() -> None:
    """Depending on the seed, an unsynced write survives completely, partly or not at all."""

    def outcome(seed: int) -> bytes:
        disk = MemoryFileSystem()
        file = disk.open("/x", create=True)
        disk.sync_directory("/")
        file.preallocate(4096)
        file.datasync()
        file.pwrite([b"n" * 2048], 0)
        disk.crash(random.Random(seed))
        return disk.read("/x")

    outcomes = [outcome(seed) for seed in range(40)]
    assert outcomes == [outcome(seed) for seed in range(40)]
    assert len(set(outcomes)) > 5
    assert bytes(4096) in outcomes
    assert b"n" * 2048 + bytes(2048) in outcomes


def test_a_kill_keeps_the_page_cache() -> None:
    """An unsynced file survives a process kill, but is lost in a later power cut."""
    disk = MemoryFileSystem()
    disk.open("/x", create=True).pwrite([b"abc"], 0)
    disk.kill()
    assert disk.open("/x").pread(3, 0) == b"abc"
    disk.crash(random.Random(1), torn=False)
    assert not disk.exists("/x")


def test_a_failed_sync_drops_the_dirty_pages() -> None:
    """After a failed sync, a retry succeeds and the data is readable. The data is nevertheless lost in a power cut."""
    disk = MemoryFileSystem()
    file = disk.open("/x", create=True)
    disk.sync_directory("/")
    file.pwrite([b"abc"], 0)
    disk.faults.fail_syncs = 1
    with pytest.raises(OSError):
        file.datasync()
    file.datasync()
    assert file.pread(3, 0) == b"abc"
    disk.crash(random.Random(1))
    assert disk.read("/x") == b""


def test_memory_disk_simulates_enospc_and_power_loss() -> None:
    """Growing beyond the capacity raises ENOSPC. From `stop_call` on, every call raises PowerLost."""
    disk = MemoryFileSystem()
    disk.faults.capacity_bytes = 100
    file = disk.open("/x", create=True)
    file.preallocate(100)
    file.pwrite([b"x" * 100], 0)
    for call in (lambda: file.pwrite([b"x"], 100), lambda: disk.open("/y", create=True).preallocate(1)):
        with pytest.raises(OSError) as caught:
            call()
        assert caught.value.errno == errno.ENOSPC
    disk.faults.stop_call = disk.faults.calls + 1
    with pytest.raises(PowerLost):
        file.pwrite([b"y" * 100], 0)
    for call in (lambda: file.pwrite([b"z" * 100], 0), file.datasync, lambda: disk.unlink("/x")):
        with pytest.raises(PowerLost):
            call()
    assert disk.read("/x") == b"y" * 100


def test_spare_segments_can_be_prepared_concurrently_with_writes(tmp_path: Path) -> None:
    """One thread calls `prepare` in a loop while another writes and compacts. Neither fails, and the log recovers."""
    options = WalOptions(segment_bytes=128 << 10, reserve_bytes=64 << 10, spare_segments=2)
    wal, _ = Wal.open(OsFileSystem(), str(tmp_path), IDENTITY, options)
    stop = threading.Event()
    failures: list[BaseException] = []

    def prepare() -> None:
        while not stop.is_set():
            try:
                wal.prepare()
            except BaseException as error:
                failures.append(error)
                return

    thread = threading.Thread(target=prepare)
    thread.start()
    try:
        for first in range(1, 2000, 20):
            wal.write([append(1, first, first + 19, size=3000)])
            wal.sync()
            wal.write([install(1, first + 10)])
            wal.sync()
            wal.release(1, first + 11)
    finally:
        stop.set()
        thread.join()
        wal.close()
    assert failures == []
    assert indexes(Wal.open(OsFileSystem(), str(tmp_path), IDENTITY, options)[1], 1) == span(1992, 2000)
