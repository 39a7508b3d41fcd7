"""Snapshot files: atomic writes, resumable transfers and corruption detection."""

import random
from dataclasses import replace

import pytest

from paramserver.consensus.storage.errors import SnapshotDamaged, StorageFailed, UnknownFormat
from paramserver.consensus.storage.memory import MemoryFileSystem, PowerLost
from paramserver.consensus.storage.snapshots import CHUNK_BYTES, HEADER, SnapshotFiles, snapshot_path
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import IDENTITY, OPTIONS, append, install, snapshot

SNAPSHOT_DIRECTORY = "/data/snapshots"


@pytest.fixture
def disk() -> MemoryFileSystem:
    return MemoryFileSystem()


@pytest.fixture
def files(disk: MemoryFileSystem) -> SnapshotFiles:
    return SnapshotFiles(disk, SNAPSHOT_DIRECTORY)


def write(files: SnapshotFiles, index: int, *chunks: bytes, group: int = 1) -> None:
    writer = files.create(group, snapshot(index))
    for chunk in chunks:
        writer.write(chunk)
    meta = writer.commit()
    assert (meta.index, meta.size_bytes) == (index, sum(map(len, chunks)))


def content(files: SnapshotFiles, index: int, group: int = 1) -> bytes:
    return b"".join(files.read(group, snapshot(index).snapshot_id))


@pytest.mark.parametrize("sizes", [(), (0,), (5,), (CHUNK_BYTES,), (CHUNK_BYTES + 1, 7), (3, 3 * CHUNK_BYTES, 9)])
def test_snapshot_round_trips_in_fixed_size_chunks(files: SnapshotFiles, sizes: tuple[int, ...]) -> None:
    """A snapshot is written in parts of various sizes. It reads back intact, and every chunk except the last has the
    full chunk size.
    """
    parts = [random.Random(size).randbytes(size) for size in sizes]
    write(files, 5, *parts)
    chunks = list(files.read(1, snapshot(5).snapshot_id))
    assert b"".join(chunks) == b"".join(parts)
    assert all(len(chunk) == CHUNK_BYTES for chunk in chunks[:-1])
    assert files.meta(1, snapshot(5).snapshot_id).configuration == snapshot(5).configuration
    files.verify(1, snapshot(5))


def test_read_can_start_at_any_offset(files: SnapshotFiles) -> None:
    data = random.Random(1).randbytes(5 * CHUNK_BYTES // 2)
    write(files, 5, data)
    for offset in (0, 17, CHUNK_BYTES - 1, CHUNK_BYTES, 2 * CHUNK_BYTES + 5, len(data)):
        chunks = list(files.read(1, snapshot(5).snapshot_id, offset))
        assert b"".join(chunks) == data[offset:]
        assert all(len(chunk) for chunk in chunks)


def receive(files: SnapshotFiles, size: int):  # type: ignore[no-untyped-def]
    return files.receive(1, replace(snapshot(6), size_bytes=size))


def test_partial_file_is_resumed_after_restart(disk: MemoryFileSystem) -> None:
    """The receiver is killed during the third chunk. It resumes after the second, and commits the correct contents."""
    data = random.Random(1).randbytes(3 * CHUNK_BYTES + 100)
    files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
    writer = receive(files, len(data))
    assert writer.held_bytes == 0
    writer.write(data[: 2 * CHUNK_BYTES + 50])
    assert writer.held_bytes == 2 * CHUNK_BYTES + 50
    disk.kill()
    again = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
    writer = receive(again, len(data))
    assert writer.held_bytes == 2 * CHUNK_BYTES, "only complete chunks are kept"
    writer.write(data[2 * CHUNK_BYTES :])
    assert writer.commit().size_bytes == len(data)
    assert content(again, 6) == data
    assert disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1") == ["1-6.snapshot"]


@pytest.mark.parametrize("torn", [True, False])
def test_partial_file_is_resumed_after_power_cut(torn: bool) -> None:
    """At least seven of ten received chunks survive. The completed file is correct and survives another power cut."""
    data = random.Random(1).randbytes(12 * CHUNK_BYTES)
    for seed in range(20):
        disk = MemoryFileSystem()
        files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
        disk.mkdir(f"{SNAPSHOT_DIRECTORY}/group-1")
        writer = receive(files, len(data))
        disk.sync_directory(f"{SNAPSHOT_DIRECTORY}/group-1")
        writer.write(data[: 10 * CHUNK_BYTES])
        disk.crash(random.Random(seed), torn=torn)
        again = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
        writer = receive(again, len(data))
        held = writer.held_bytes
        assert held >= 7 * CHUNK_BYTES, "the file must be synced periodically"
        writer.write(data[held:])
        writer.commit()
        disk.crash(random.Random(seed), torn=False)
        assert content(SnapshotFiles(disk, SNAPSHOT_DIRECTORY), 6) == data, "the committed file must be durable"


def test_partial_file_is_resumed_at_first_corrupt_chunk(disk: MemoryFileSystem) -> None:
    data = random.Random(1).randbytes(3 * CHUNK_BYTES)
    files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
    receive(files, len(data)).write(data[: 2 * CHUNK_BYTES])
    (name,) = disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1")
    disk.flip_bit(f"{SNAPSHOT_DIRECTORY}/group-1/{name}", CHUNK_BYTES + 500)
    assert receive(files, len(data)).held_bytes == CHUNK_BYTES


def test_resumed_transfer_always_needs_last_chunk(files: SnapshotFiles) -> None:
    """The last chunk triggers the commit, so it is requested again even if it is already in the file."""
    writer = receive(files, 2 * CHUNK_BYTES)
    writer.write(bytes(2 * CHUNK_BYTES))
    writer.leave()
    assert receive(files, 2 * CHUNK_BYTES).held_bytes == CHUNK_BYTES


def test_sweep_removes_partial_files_except_named_one(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    """Three snapshots are partly received, and one is complete. A sweep keeps only the complete file and the partial
    file that it is asked to keep.
    """
    files.sweep(1, "")
    for index in (5, 6, 7):
        files.receive(1, snapshot(index)).write(bytes(CHUNK_BYTES))
    write(files, 4, b"x")
    files.sweep(1, snapshot(6).snapshot_id)
    assert disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1") == ["1-4.snapshot", "1-6.snapshot.receiving"]
    files.sweep(1, "")
    assert disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1") == ["1-4.snapshot"]


def test_partial_file_longer_than_snapshot_is_rejected_and_removed(
    disk: MemoryFileSystem, files: SnapshotFiles
) -> None:
    receive(files, 9 * CHUNK_BYTES).write(bytes(5 * CHUNK_BYTES))
    writer = receive(files, 2 * CHUNK_BYTES)
    writer.write(bytes(2 * CHUNK_BYTES - writer.held_bytes))
    with pytest.raises(SnapshotDamaged, match="does not belong"):
        writer.commit()
    assert disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1") == []


def test_bit_flip_in_any_byte_of_snapshot_is_detected(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    """One bit is flipped in each byte of a snapshot file in turn, and verification always fails. The restored file
    passes.
    """
    write(files, 5, bytes(range(256)) * 4)
    path = snapshot_path(SNAPSHOT_DIRECTORY, 1, snapshot(5).snapshot_id)
    for offset in range(len(disk.read(path))):
        disk.flip_bit(path, offset, offset % 8)
        with pytest.raises(SnapshotDamaged):
            files.verify(1, snapshot(5))
        disk.flip_bit(path, offset, offset % 8)
    files.verify(1, snapshot(5))


def test_swapped_chunks_are_detected(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    """Two chunks with identical data swap places, together with their headers. Reading fails at chunk 0."""
    write(files, 5, bytes(2 * CHUNK_BYTES))
    path = snapshot_path(SNAPSHOT_DIRECTORY, 1, snapshot(5).snapshot_id)
    data = disk.read(path)
    half = CHUNK_BYTES + HEADER.size
    disk.overwrite(path, data[half : 2 * half] + data[:half])
    with pytest.raises(SnapshotDamaged, match="chunk 0"):
        content(files, 5)


def test_missing_mismatched_or_truncated_snapshot_is_rejected(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    """SnapshotDamaged is raised if the file is absent, holds another index or snapshot ID, or is cut short."""
    with pytest.raises(SnapshotDamaged, match="missing"):
        content(files, 5)
    write(files, 5, bytes(1000))
    write(files, 6, bytes(1000))
    with pytest.raises(SnapshotDamaged, match="holds index 5 term 1, the log says index 7"):
        files.verify(1, snapshot(5).__class__(7, 1, snapshot(5).configuration, snapshot(5).snapshot_id))
    path = snapshot_path(SNAPSHOT_DIRECTORY, 1, snapshot(5).snapshot_id)
    disk.overwrite(path, disk.read(snapshot_path(SNAPSHOT_DIRECTORY, 1, snapshot(6).snapshot_id)))
    with pytest.raises(SnapshotDamaged, match="its manifest describes snapshot '1-6'"):
        content(files, 5)
    for cut in range(0, 1100, 7):
        other = MemoryFileSystem()
        again = SnapshotFiles(other, SNAPSHOT_DIRECTORY)
        other.mkdir(f"{SNAPSHOT_DIRECTORY}/group-1")
        other.open(path, create=True)
        other.overwrite(path, disk.read(path)[:cut])
        with pytest.raises(SnapshotDamaged):
            content(again, 5)


@pytest.mark.parametrize("name", ["", ".", "../x", "a/b", ".hidden", "x" * 101, "a\n", "a\0", "ä"])
def test_unsafe_snapshot_id_is_rejected(files: SnapshotFiles, name: str) -> None:
    with pytest.raises(ValueError, match="snapshot id"):
        files.create(1, snapshot(5).__class__(5, 1, snapshot(5).configuration, name))
    with pytest.raises(ValueError, match="snapshot id"):
        files.meta(1, name)


def test_uncommitted_local_snapshot_is_removed_at_startup(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    """The process is killed while it writes snapshot 6. Startup removes the partial file and keeps snapshot 5
    intact.
    """
    write(files, 5, b"five")
    files.create(1, snapshot(6)).write(bytes(CHUNK_BYTES))
    disk.kill()
    assert len(disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1")) == 2
    again = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
    assert disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1") == ["1-5.snapshot"]
    assert content(again, 5) == b"five"


def test_abort_removes_file_and_prevents_commit(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    """A snapshot writer is aborted twice. No file remains, and a later `commit()` raises."""
    writer = files.create(1, snapshot(6))
    writer.write(b"x")
    writer.abort()
    writer.abort()
    assert disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1") == []
    with pytest.raises(StorageFailed, match="is closed"):
        writer.commit()


def test_delete_older_keeps_newer_snapshots_and_other_groups(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    """A newer snapshot may be waiting for its log record, so it stays (bug: log_released_before_record). If the
    snapshot to keep is corrupt, the older one stays too.
    """
    for index in (3, 5, 9):
        write(files, index, b"x")
    write(files, 3, b"y", group=2)
    path = snapshot_path(SNAPSHOT_DIRECTORY, 1, snapshot(3).snapshot_id)
    disk.flip_bit(path, len(disk.read(path)) - 10)
    files.delete_older(1, snapshot(5).snapshot_id)
    assert disk.listdir(f"{SNAPSHOT_DIRECTORY}/group-1") == ["1-5.snapshot", "1-9.snapshot"]
    assert content(files, 3, group=2) == b"y"
    path = snapshot_path(SNAPSHOT_DIRECTORY, 1, snapshot(9).snapshot_id)
    disk.flip_bit(path, len(disk.read(path)) - 10)
    with pytest.raises(SnapshotDamaged):
        files.delete_older(1, snapshot(9).snapshot_id)
    assert content(files, 5) == b"x"


def test_failed_sync_during_commit_raises_storage_failed(disk: MemoryFileSystem, files: SnapshotFiles) -> None:
    writer = files.create(1, snapshot(5))
    writer.write(b"x")
    disk.faults.fail_syncs = 1
    with pytest.raises(StorageFailed, match="writing snapshot"):
        writer.commit()


def test_newer_snapshot_format_is_rejected(monkeypatch: pytest.MonkeyPatch, files: SnapshotFiles) -> None:
    monkeypatch.setattr("paramserver.consensus.storage.snapshots.FORMAT_VERSION", 9)
    write(files, 5, b"x")
    monkeypatch.undo()
    with pytest.raises(UnknownFormat, match="version 9"):
        content(files, 5)


@pytest.mark.parametrize("fault", ["stop", "fail"])
def test_snapshot_contents_match_recorded_index_after_any_fault(fault: str) -> None:
    """Each snapshot contains its own index. After a fault at any I/O call, the contents equal the index in the log,
    so no entry is skipped or applied twice (bug: applied_index_apart).
    """
    for call in range(1, 10_000):
        disk = MemoryFileSystem()
        if fault == "stop":
            disk.faults.stop_call = call
        else:
            disk.faults.fail_call = call
        durable = 0
        try:
            files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
            wal, _ = Wal.open(disk, "/data/wal", IDENTITY, OPTIONS)
            for index in (10, 20, 30):
                wal.write([append(1, index - 9, index)])
                wal.sync()
                write(files, index, str(index).encode())
                wal.write([install(1, index)])
                wal.sync()
                durable = index
                wal.release(1, index + 1)
                files.delete_older(1, snapshot(index).snapshot_id)
        except PowerLost, StorageFailed:
            pass
        fired = disk.faults.fired
        disk.crash(random.Random(call))
        disk.faults.stop_call = disk.faults.fail_call = 0
        group = Wal.open(disk, "/data/wal", IDENTITY, OPTIONS)[1].groups.get(1)
        meta = group.snapshot if group is not None else None
        assert (meta.index if meta is not None else 0) >= durable
        if meta is not None:
            again = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
            again.verify(1, meta)
            assert int(b"".join(again.read(1, meta.snapshot_id))) == meta.index
        if not fired:
            return
    pytest.fail("the scenario exceeded the limit on I/O calls")


def test_distrust_and_trust_are_durable_on_return(disk: MemoryFileSystem) -> None:
    """Power fails at each I/O call in turn. A completed call keeps its effect, and the snapshot always stays intact."""
    for call in range(1, 40):
        for act in ("distrust", "trust"):
            disk = MemoryFileSystem()
            files = SnapshotFiles(disk, SNAPSHOT_DIRECTORY)
            write(files, 5, b"five")
            if act == "trust":
                files.distrust(1, "a block differs")
            disk.faults.calls, disk.faults.stop_call = 0, call
            done = False
            try:
                if act == "distrust":
                    files.distrust(1, "a block differs")
                    files.distrust(1, "another")
                else:
                    files.trust(1)
                done = True
            except PowerLost:
                pass
            disk.crash(random.Random(call))
            disk.faults.stop_call = 0
            reason = SnapshotFiles(disk, SNAPSHOT_DIRECTORY).distrusted(1)
            if done:
                assert reason == ("a block differs" if act == "distrust" else "")
            assert content(SnapshotFiles(disk, SNAPSHOT_DIRECTORY), 5) == b"five"
    assert SnapshotFiles(disk, SNAPSHOT_DIRECTORY).distrusted(2) == ""
