"""Files that are written past the page cache hold what others do, also where the file system refuses that."""

import errno
import fcntl
import os
import random
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

import pytest

from paramserver.consensus.storage.direct import SECTOR_BYTES, STAGING_BYTES, DirectFileSystem
from paramserver.server.config import NodeConfig
from paramserver.server.disk import filesystem_for

SECTOR = b"s" * SECTOR_BYTES


class Kernel:
    """Notes which writes were direct, whatever file system the tests run on. `fails`: the call that gives `error`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, fails: str = "", error: int = errno.EINVAL) -> None:
        self.writes: list[bool] = []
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
        if self._direct and self._fails == "pwritev":
            raise self._error
        return self._real(descriptor, buffers, offset)


@pytest.mark.parametrize("seed", range(3))
def test_writes_of_any_length_and_place_are_read_back(tmp_path: Path, seed: int) -> None:
    """Also by a reader that had the bytes of before in the page cache."""
    draw, disk, expected = random.Random(seed), DirectFileSystem(), bytearray(3 * STAGING_BYTES + 5)
    file, reader = disk.open(f"{tmp_path}/x", create=True), disk.open(f"{tmp_path}/x")
    file.preallocate(len(expected))
    lengths = [0, 7, SECTOR_BYTES, 40 * SECTOR_BYTES, STAGING_BYTES, 2 * STAGING_BYTES + SECTOR_BYTES]
    for length, beside in draw.sample([(length, beside) for length in lengths for beside in (0, 3)], 12):
        data, offset = draw.randbytes(length), draw.randrange(9) * SECTOR_BYTES + beside
        cuts = sorted([0, length, *(draw.randint(0, length) for _ in range(5))])
        file.pwrite([memoryview(data)[start:end] for start, end in pairwise(cuts)], offset)
        expected[offset : offset + length] = data
        if draw.random() < 0.5:
            file.datasync()
        same = draw.choice([file, reader]).pread(len(expected), 1) == expected[1:]
        assert same
    file.close()
    reader.close()


@pytest.mark.parametrize(
    ("fails", "direct"), [("", [True, False, True]), ("fcntl", [False] * 3), ("pwritev", [True, False, False, False])]
)
def test_whole_sectors_are_written_directly_until_that_is_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fails: str, direct: list[bool]
) -> None:
    file, kernel = DirectFileSystem().open(f"{tmp_path}/x", create=True), Kernel(monkeypatch, fails)
    file.pwrite([SECTOR], 0)
    file.pwrite([b"end"], 2 * SECTOR_BYTES)
    file.pwrite([SECTOR], SECTOR_BYTES)
    file.close()
    assert kernel.writes == direct
    assert (tmp_path / "x").read_bytes() == SECTOR + SECTOR + b"end"


@pytest.mark.parametrize("error", [errno.EIO, errno.ENOSPC])
def test_a_write_that_failed_is_not_tried_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: int) -> None:
    file, kernel = DirectFileSystem().open(f"{tmp_path}/x", create=True), Kernel(monkeypatch, "pwritev", error)
    with pytest.raises(OSError, match=os.strerror(error)):
        file.pwrite([SECTOR], 0)
    file.close()
    assert kernel.writes == [True]


def test_a_direct_write_is_synced_all_the_same(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The disk has a cache of its own."""
    file, synced = DirectFileSystem().open(f"{tmp_path}/x", create=True), []
    monkeypatch.setattr(os, "fdatasync", synced.append)
    file.pwrite([SECTOR], 0)
    file.datasync()
    file.close()
    assert len(synced) == 1


@pytest.mark.parametrize(("durability", "direct"), [("fsync", True), ("replicated", False)])
def test_a_server_that_answers_before_the_sync_keeps_the_page_cache(durability: str, direct: bool) -> None:
    config = NodeConfig(node=1, members={1: "127.0.0.1:7101"}, data_dir="data", durability=durability)
    assert isinstance(filesystem_for(config), DirectFileSystem) == direct
