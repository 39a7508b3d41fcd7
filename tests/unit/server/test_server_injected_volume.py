"""Tests the write rate and the capacity of an emulated volume."""

from __future__ import annotations

import errno
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from paramserver.consensus.storage.direct import DirectFileSystem
from paramserver.consensus.storage.filesystem import OsFileSystem
from paramserver.server.fault_injection import volume
from paramserver.server.fault_injection.disk import DiskFaults, FaultyFileSystem


@pytest.mark.parametrize("real", [OsFileSystem, DirectFileSystem])
def test_all_files_share_one_rate(real: type[OsFileSystem], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three writes begin at the same time, including the zeros of a preallocation. Each waits for the earlier ones."""
    waits: list[float] = []
    monkeypatch.setattr(volume, "time", SimpleNamespace(monotonic=lambda: 50.0, sleep=waits.append))
    disk = FaultyFileSystem(real(), DiskFaults(volume.Volume(bytes_per_s=4096)))
    with closing(disk.open(f"{tmp_path}/log", create=True)) as log:
        log.preallocate(8192)
        log.pwrite([bytes(4096)], 0)
    with closing(disk.open(f"{tmp_path}/snapshot", create=True)) as snapshot:
        snapshot.pwrite([bytes(1024), bytes(1024)], 0)
    assert waits == [2.0, 3.0, 3.5]


def test_files_cannot_grow_beyond_the_capacity(tmp_path: Path) -> None:
    """The files of an earlier process count. Overwriting needs no space, and deleting a file frees its space."""
    (tmp_path / "wal").mkdir()
    (tmp_path / "wal/old").write_bytes(bytes(600))
    disk = FaultyFileSystem(OsFileSystem(), DiskFaults(volume.Volume(str(tmp_path), capacity_bytes=1000)))
    with closing(disk.open(f"{tmp_path}/new", create=True)) as file:
        file.preallocate(300)
        for grow in (lambda: file.preallocate(401), lambda: file.pwrite([bytes(102)], 299)):
            with pytest.raises(OSError, match="no space") as raised:
                grow()
            assert raised.value.errno == errno.ENOSPC
        assert disk.free_bytes(str(tmp_path)) == 100
        file.pwrite([bytes(400)], 0)
        assert disk.free_bytes(str(tmp_path)) == 0
        disk.unlink(f"{tmp_path}/wal/old")
        file.pwrite([bytes(600)], 400)
