"""Files copied into a data directory from another node or cluster are rejected or ignored, and left unchanged."""

import shutil
from pathlib import Path
from typing import Any

import pytest

from paramserver.consensus.core.interface import SnapshotMeta
from paramserver.consensus.storage.errors import StorageError
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import load_or_create
from paramserver.consensus.storage.inspection import inspect_log
from paramserver.consensus.storage.interface import GroupAppend
from paramserver.consensus.storage.snapshots import SnapshotDamaged, SnapshotFiles
from paramserver.consensus.storage.wal.wal import Wal
from tests.bad_input.data_directory_helpers import CLUSTER, CONFIGURATION, OPTIONS, call, called, files
from tests.unit.consensus.storage.logs import append, entries


def create_data_dir(path: Path, *, node: int, cluster: bytes = CLUSTER, index: int = 20) -> str:
    """Create the data directory of a cleanly stopped node that has one group with a log and a snapshot."""
    data_dir, disk = str(path / f"node-{node}-{cluster[:1].decode()}"), OsFileSystem()
    DirectoryLock(data_dir).release()
    identity = load_or_create(disk, data_dir, cluster, node)
    wal, _ = Wal.open(disk, f"{data_dir}/wal", identity.identity(), OPTIONS)
    meta = SnapshotMeta(index, 1, CONFIGURATION, f"s{index}-t1-n{node}")
    writer = SnapshotFiles(disk, f"{data_dir}/snapshots").create(1, meta)
    writer.write(bytes(2_000_000))
    wal.write([append(1, 1, 30)])
    wal.write([GroupAppend(group=1, install=writer.commit())])
    wal.sync()
    wal.close()
    return data_dir


@pytest.fixture
def data_dir(tmp_path: Path) -> str:
    return create_data_dir(tmp_path, node=1)


def segment(data_dir: str, place: int) -> str:
    """Return the path of the log segment at the given position, ignoring spare segments."""
    disk = OsFileSystem()
    rows = [each for each in inspect_log(disk, f"{data_dir}/wal").segments if each.part != "spare"]
    return rows[place].path


def grow(data_dir: str, node: int) -> None:
    """Append enough entries to fill several more segments."""
    identity = load_or_create(OsFileSystem(), data_dir, CLUSTER, node)
    wal, _ = Wal.open(OsFileSystem(), f"{data_dir}/wal", identity.identity(), OPTIONS)
    for first in range(31, 331, 10):
        wal.write([GroupAppend(group=1, entries=entries(first, first + 9, size=3000 + node))])
        wal.sync()
    wal.close()


def open_log(data_dir: str) -> Any:
    """Open the log as a server would. Return the recovered state, or the error after checking that no file changed."""
    before = files(data_dir)
    identity = load_or_create(OsFileSystem(), data_dir, CLUSTER, 1)
    try:
        wal, recovery = Wal.open(OsFileSystem(), f"{data_dir}/wal", identity.identity(), OPTIONS)
    except StorageError as error:
        assert files(data_dir) == before
        return str(error)
    wal.close()
    return recovery


@pytest.mark.parametrize(("node", "cluster"), [(2, CLUSTER), (1, b"o" * 16)], ids=["node", "cluster"])
def test_log_of_another_node_or_cluster_is_rejected(
    data_dir: str, tmp_path: Path, node: int, cluster: bytes, capsys: pytest.CaptureFixture[str]
) -> None:
    """The log directory is replaced with a foreign one. Both startup and `wal verify` report the wrong owner."""
    other = create_data_dir(tmp_path, node=node, cluster=cluster)
    shutil.rmtree(f"{data_dir}/wal")
    shutil.copytree(f"{other}/wal", f"{data_dir}/wal")
    message = open_log(data_dir)
    assert isinstance(message, str)
    assert "belongs to" in message
    code, out, err = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert "belongs to" in out + err


@pytest.mark.parametrize("place", [0, 3, -1], ids=["oldest", "middle", "newest"])
def test_segment_of_another_node_is_rejected(
    data_dir: str, tmp_path: Path, place: int, capsys: pytest.CaptureFixture[str]
) -> None:
    """One segment is replaced with node 2's. It is rejected although its checksums and batch numbers are valid."""
    other = create_data_dir(tmp_path, node=2)
    grow(data_dir, 1)
    grow(other, 2)
    taken = segment(other, place)
    assert taken.rpartition("/")[2] == segment(data_dir, place).rpartition("/")[2]
    shutil.copy(taken, segment(data_dir, place))
    code, _, err = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert "belongs to node 2" in err
    assert "belongs to node 2" in open_log(data_dir)


def test_snapshot_of_another_node_under_local_name_is_rejected(
    data_dir: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Node 2's snapshot overwrites the local one. It counts as corrupt because its manifest has a different ID."""
    other = create_data_dir(tmp_path, node=2, index=25)
    name = f"{data_dir}/snapshots/group-1/s20-t1-n1.snapshot"
    shutil.copy(f"{other}/snapshots/group-1/s25-t1-n2.snapshot", name)
    code, report = called(capsys, "snapshot", "verify", data_dir)
    assert code == 1
    (snapshot,) = report["snapshots"]
    assert (snapshot["state"], snapshot["path"]) == ("damaged", name)
    assert "its manifest describes snapshot 's25-t1-n2'" in snapshot["problem"]
    with pytest.raises(SnapshotDamaged, match="s25-t1-n2"):
        SnapshotFiles(OsFileSystem(), f"{data_dir}/snapshots").meta(1, "s20-t1-n1")


def test_snapshot_not_recorded_in_log_is_ignored(
    data_dir: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A newer snapshot from node 2 is copied in. It is listed as unrecorded, and startup uses the recorded one."""
    other = create_data_dir(tmp_path, node=2, index=25)
    shutil.copy(f"{other}/snapshots/group-1/s25-t1-n2.snapshot", f"{data_dir}/snapshots/group-1/")
    code, report = called(capsys, "snapshot", "verify", data_dir)
    assert code == 0
    assert {snapshot["index"]: snapshot["state"] for snapshot in report["snapshots"]} == {
        20: "current",
        25: "unrecorded",
    }
    assert open_log(data_dir).groups[1].snapshot.snapshot_id == "s20-t1-n1", "the log determines the current snapshot"
