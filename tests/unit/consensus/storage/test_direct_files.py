"""Direct I/O (O_DIRECT), and the fallback to buffered writes where the file system rejects it."""

import errno
import fcntl
import os
import random
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import pytest

from paramserver.consensus.buffers import LARGE_BYTES, address_of, payload_buffer
from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import Entry, EntryKind, HardState
from paramserver.consensus.storage.direct import SECTOR_BYTES, STAGING_BYTES, DirectFileSystem
from paramserver.consensus.storage.interface import GroupAppend, Identity
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.wal.wal import Wal
from paramserver.server.config import NodeConfig
from paramserver.server.disk import filesystem_for

SECTOR = b"s" * SECTOR_BYTES


class Kernel:
    """Mocks O_DIRECT and records which writes used it. The system call named by `fails` raises `error`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, fails: str = "", error: int = errno.EINVAL) -> None:
        self.writes: list[bool] = []
        self.memory: list[tuple[int, int]] = []
        """The address and length of each buffer of a direct write."""
        self._direct = False
        self._fails, self._error, self._real = fails, OSError(error, os.strerror(error)), os.pwritev
        monkeypatch.setattr(fcntl, "fcntl", self._fcntl)
        monkeypatch.setattr(os, "pwritev", self._pwritev)

    def _fcntl(self, _descriptor: int, _command: int, flags: int) -> None:
        if flags & os.O_DIRECT and self._fails == "fcntl":
            raise self._error
        self._direct = bool(flags & os.O_DIRECT)

    def _pwritev(self, descriptor: int, buffers: Sequence[bytes], offset: int) -> int:
        self.writes.append(self._direct)
        self.memory += [(address_of(buffer), len(buffer)) for buffer in buffers if self._direct and len(buffer)]
        if self._direct and self._fails == "pwritev":
            raise self._error
        return self._real(descriptor, buffers, offset)


@pytest.mark.parametrize("seed", range(3))
def test_writes_of_any_length_and_offset_are_read_back(tmp_path: Path, seed: int) -> None:
    """Aligned and unaligned writes are visible, even to a second reader that has cached the old contents."""
    draw, disk, expected = random.Random(seed), DirectFileSystem(), bytearray(3 * STAGING_BYTES + 5)
    file, reader = disk.open(f"{tmp_path}/x", create=True), disk.open(f"{tmp_path}/x")
    file.preallocate(len(expected))
    lengths = [0, 7, SECTOR_BYTES, 40 * SECTOR_BYTES, STAGING_BYTES, 2 * STAGING_BYTES + SECTOR_BYTES]
    for length, misalignment in draw.sample(
        [(length, misalignment) for length in lengths for misalignment in (0, 3)], 12
    ):
        data, offset = draw.randbytes(length), draw.randrange(9) * SECTOR_BYTES + misalignment
        cuts = sorted([0, length, *(draw.randint(0, length) for _ in range(5))])
        file.pwrite([memoryview(data)[start:end] for start, end in pairwise(cuts)], offset)
        expected[offset : offset + length] = data
        if draw.random() < 0.5:
            file.datasync()
        same = draw.choice([file, reader]).pread(len(expected), 1) == expected[1:]
        assert same
    file.close()
    reader.close()


@pytest.mark.parametrize("before", [0, 160, STAGING_BYTES - 1, STAGING_BYTES, STAGING_BYTES + 1])
@pytest.mark.parametrize("shift", [0, 16])
def test_large_buffer_is_written_in_place_only_at_its_page_offset(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: int, shift: int
) -> None:
    """A large buffer follows `before` bytes. The kernel gets only complete pages, and the file has all the bytes."""
    draw, memory = random.Random(before), memoryview(bytearray(LARGE_BYTES + 2 * SECTOR_BYTES))
    large = memory[(before + shift - address_of(memory)) % SECTOR_BYTES :][: LARGE_BYTES + 7]
    large[:] = draw.randbytes(len(large))
    buffers = [draw.randbytes(before), large, draw.randbytes(-(before + len(large)) % SECTOR_BYTES)]
    file, kernel = DirectFileSystem().open(f"{tmp_path}/x", create=True), Kernel(monkeypatch)
    file.pwrite(buffers, 0)
    file.close()
    same = (tmp_path / "x").read_bytes() == b"".join(buffers)
    assert same
    assert {number % SECTOR_BYTES for piece in kernel.memory for number in piece} == {0}
    assert any(0 <= address - address_of(large) < len(large) for address, _ in kernel.memory) == (not shift)


def test_log_writes_large_payloads_without_copying_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Large entries follow a hard state, a small entry and each other. Each is written in place, and recovered."""
    draw, identity = random.Random(1), Identity(cluster=bytes(16), node=1, node_uuid=bytes(16))
    options = WalOptions(segment_bytes=3 << 20, reserve_bytes=1 << 20, recovered_bytes_max=8 << 20)
    entries = []
    for index, size in enumerate([LARGE_BYTES, 100, LARGE_BYTES + 1, LARGE_BYTES + 64], start=1):
        payload = payload_buffer(size, header_bytes=index)[index:]
        payload[:] = draw.randbytes(size)
        entries.append(Entry(1, index, EntryKind.NORMAL, payload.toreadonly(), crc32c(payload)))
    kernel = Kernel(monkeypatch)
    wal, _ = Wal.open(DirectFileSystem(), str(tmp_path), identity, options)
    earlier = len(kernel.writes)
    wal.write([GroupAppend(group=1, hard_state=HardState(1), entries=tuple(entries[:3]))])
    assert kernel.writes[earlier:] == [True]
    wal.write([GroupAppend(group=1, entries=(entries[3],))])  # This starts a segment.
    wal.close()
    for entry in entries:
        start, size = address_of(entry.payload), len(entry.payload)
        assert size - sum(length for at, length in kernel.memory if 0 <= at - start < size) < 2 * SECTOR_BYTES
    wal, recovery = Wal.open(DirectFileSystem(), str(tmp_path), identity, options)
    wal.close()
    same = recovery.groups[1].entries == tuple(entries)
    assert same


@pytest.mark.parametrize(
    ("fails", "direct"), [("", [True, False, True]), ("fcntl", [False] * 3), ("pwritev", [True, False, False, False])]
)
def test_aligned_writes_are_direct_with_buffered_fallback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: str, direct: list[bool]
) -> None:
    """Only complete sectors use O_DIRECT. After EINVAL, all writes are buffered and the contents are still correct."""
    file, kernel = DirectFileSystem().open(f"{tmp_path}/x", create=True), Kernel(monkeypatch, fails)
    file.pwrite([SECTOR], 0)
    file.pwrite([b"end"], 2 * SECTOR_BYTES)
    file.pwrite([SECTOR], SECTOR_BYTES)
    file.close()
    assert kernel.writes == direct
    assert (tmp_path / "x").read_bytes() == SECTOR + SECTOR + b"end"


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_direct_write_is_not_retried_after_disk_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int
) -> None:
    file, kernel = DirectFileSystem().open(f"{tmp_path}/x", create=True), Kernel(monkeypatch, "pwritev", error)
    with pytest.raises(OSError, match=os.strerror(error)):
        file.pwrite([SECTOR], 0)
    file.close()
    assert kernel.writes == [True]


def test_direct_write_is_still_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """O_DIRECT does not bypass the disk's own cache, so `datasync` must still call fdatasync."""
    file, synced = DirectFileSystem().open(f"{tmp_path}/x", create=True), []
    monkeypatch.setattr(os, "fdatasync", synced.append)
    file.pwrite([SECTOR], 0)
    file.datasync()
    file.close()
    assert len(synced) == 1


@pytest.mark.parametrize(("durability", "direct"), [("fsync", True), ("replicated", False)])
def test_server_uses_direct_io_only_with_fsync_durability(durability: str, direct: bool) -> None:
    config = NodeConfig(node=1, members={1: "127.0.0.1:7101"}, data_dir="data", durability=durability)
    assert isinstance(filesystem_for(config), DirectFileSystem) == direct
