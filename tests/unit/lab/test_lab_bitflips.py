"""Tests that injected bit flips hit live data of a stopped server and that the storage readers detect them."""

from __future__ import annotations

import random
from pathlib import Path

import pytest

from paramserver.consensus.core.interface import Configuration, HardState, SnapshotMeta
from paramserver.consensus.storage.errors import SnapshotDamaged
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.recovery import read_log
from paramserver.lab.bitflips import NothingToFlip, bitflip_snapshot, bitflip_wal
from paramserver.processes.errors import ProcessError
from paramserver.server.config import NodeConfig
from paramserver.server.disk import Disk
from tests.unit.consensus.storage.logs import append


@pytest.fixture
def data_dir(tmp_path: Path) -> str:
    """A data directory with ten entries, seven of them committed. The last write is not synced."""
    config = NodeConfig(node=1, members={1: "127.0.0.1:7001"}, data_dir=str(tmp_path / "data"), segment_bytes=1 << 20)
    disk = Disk.open(config)
    for index in range(1, 10):
        disk.wal.write([append(1, index, index, size=500)])
        disk.wal.sync()
    disk.wal.write([GroupAppend(group=1, hard_state=HardState(term=1, vote=1, commit=7))])
    disk.wal.sync()
    disk.wal.write([append(1, 10, 10, size=500)])
    disk.lock.release()
    return config.data_dir


def snapshot_in(data_dir: str) -> SnapshotMeta:
    """Write a snapshot of three chunks and record it in the log."""
    disk = Disk.open(
        NodeConfig(node=1, members={1: "127.0.0.1:7001"}, data_dir=data_dir, segment_bytes=1 << 20), OsFileSystem()
    )
    meta = SnapshotMeta(index=5, term=1, configuration=Configuration((1,)), size_bytes=0, snapshot_id="five")
    writer = disk.snapshots.create(1, meta)
    writer.write(bytes(range(256)) * (10 << 10))
    meta = writer.commit()
    disk.wal.write([GroupAppend(group=1, install=meta)])
    disk.wal.sync()
    disk.wal.close()
    disk.lock.release()
    return meta


def contents(data_dir: str) -> dict[str, bytes]:
    return {str(path): path.read_bytes() for path in Path(data_dir).rglob("*") if path.is_file()}


def test_log_bit_flip_hits_a_committed_entry_and_is_detected(data_dir: str) -> None:
    """Each of 30 seeds flips exactly one bit, which the log reader detects. The flips hit all seven committed
    entries and no others.
    """
    before = contents(data_dir)
    flips = set()
    for seed in range(30):
        flip = bitflip_wal(data_dir, random.Random(seed))
        flips.add(flip.index)
        changed = {path for path, content in contents(data_dir).items() if content != before[path]}
        assert changed == {flip.path}
        recovery = read_log(OsFileSystem(), f"{data_dir}/wal", None)
        assert recovery.groups[1].damage
        assert recovery.warnings
        data = bytearray(Path(flip.path).read_bytes())
        data[flip.offset] ^= 1 << flip.bit
        Path(flip.path).write_bytes(data)
        assert contents(data_dir) == before, "exactly one bit must change"
    assert flips == set(range(1, 8))
    assert bitflip_wal(data_dir, random.Random(1)) != bitflip_wal(data_dir, random.Random(2))


def test_snapshot_bit_flip_fails_verification(data_dir: str) -> None:
    """Without a snapshot, the injector raises NothingToFlip. With one, each of ten flips makes verification fail."""
    with pytest.raises(NothingToFlip, match="refers to no existing snapshot"):
        bitflip_snapshot(data_dir, random.Random(0))
    meta = snapshot_in(data_dir)
    store = SnapshotFiles(OsFileSystem(), f"{data_dir}/snapshots")
    store.verify(1, meta)
    for seed in range(10):
        intact = contents(data_dir)
        flip = bitflip_snapshot(data_dir, random.Random(seed))
        assert (flip.group, flip.index) == (1, 5)
        with pytest.raises(SnapshotDamaged):
            store.verify(1, meta)
        Path(flip.path).write_bytes(intact[flip.path])
    store.verify(1, meta)


def test_bit_flip_rejects_locked_directory_and_empty_group(data_dir: str, tmp_path: Path) -> None:
    lock = DirectoryLock(data_dir)
    with pytest.raises(ProcessError, match="a running server is using"):
        bitflip_wal(data_dir, random.Random(0))
    lock.release()
    with pytest.raises(NothingToFlip, match="no committed, durable entry"):
        bitflip_wal(data_dir, random.Random(0), group=2)
