"""The `wal` and `snapshot` commands on truncated, corrupt, unsupported, foreign and missing files.

The commands report each problem with its location and never change the data directory.
"""

import json
import os
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from paramserver.consensus.core.interface import HardState, SnapshotMeta
from paramserver.consensus.storage import inspection
from paramserver.consensus.storage.errors import StorageFailed
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import load_or_create
from paramserver.consensus.storage.interface import Creation, FileSystem, GroupAppend
from paramserver.consensus.storage.snapshots import SnapshotFiles
from paramserver.consensus.storage.wal.records import Kind, find_headers
from paramserver.consensus.storage.wal.segments import segment_numbers, segment_path
from paramserver.consensus.storage.wal.wal import Wal
from tests.bad_input.data_directory_helpers import CLUSTER, CONFIGURATION, OPTIONS, call, called
from tests.unit.consensus.storage.logs import append, entries


@pytest.fixture
def data_dir(tmp_path: Path) -> str:
    """The data directory of a cleanly stopped node, with two groups, a snapshot and a deleted replica's tombstone."""
    path, disk = str(tmp_path / "data"), OsFileSystem()
    DirectoryLock(path).release()
    identity = load_or_create(disk, path, CLUSTER, 1)
    wal, _ = Wal.open(disk, f"{path}/wal", identity.identity(), OPTIONS)
    writer = SnapshotFiles(disk, f"{path}/snapshots").create(1, SnapshotMeta(20, 1, CONFIGURATION, "s20-t1-n1"))
    writer.write(bytes(3_000_000))
    meta = writer.commit()
    wal.write([append(1, 1, 30), GroupAppend(group=1, hard_state=HardState(1, 2, 20))])
    wal.write([GroupAppend(group=1, install=meta), GroupAppend(group=2, create=Creation(65_540, CONFIGURATION))])
    wal.write([append(2, 1, 5), GroupAppend(group=3, create=Creation(65_541, CONFIGURATION))])
    wal.write([GroupAppend(group=3, tombstone=65_541)])
    wal.sync()
    wal.close()
    return path


def flip(path: str, offset: int) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 4]))


def record_of(data_dir: str, kind: Kind, group: int) -> tuple[str, int]:
    """Return the segment path and payload offset of the group's last record of this kind."""
    disk = OsFileSystem()
    location = ("", 0)
    for number in segment_numbers(disk, f"{data_dir}/wal"):
        path = segment_path(f"{data_dir}/wal", number)
        for header in find_headers(Path(path).read_bytes(), 0, number):
            if header.kind is kind and header.group == group:
                location = (path, header.payload_offset)
    return location


def test_intact_directory_passes_verification(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """`wal verify` and `snapshot verify` exit with 0 and describe the stored groups, as text and as JSON."""
    code, out, err = call(capsys, "wal", "verify", data_dir)
    assert (code, err) == (0, "")
    assert out.splitlines()[-1] == "fine"
    assert "group 3: replica 65541 was deleted" in out
    code, report = called(capsys, "wal", "verify", data_dir)
    assert (code, report["ok"], report["in_use"], report["damage"], report["node"]) == (0, True, False, [], 1)
    first, second = report["groups"]
    assert (first["first_index"], first["last_index"], first["snapshot_id"], first["vote"]) == (21, 30, "s20-t1-n1", 2)
    assert (second["replica"], second["last_index"]) == (65_540, 5)
    code, out, _ = call(capsys, "snapshot", "verify", data_dir)
    assert code == 0
    assert "current" in out
    code, report = called(capsys, "snapshot", "verify", data_dir)
    assert [(each["state"], each["size_bytes"]) for each in report["snapshots"]] == [("current", 3_000_000)]


def test_dump_shows_every_record(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """`wal dump` prints every kind of record. With `--group`, it prints only that group's records."""
    code, out, _ = call(capsys, "wal", "dump", data_dir)
    assert code == 0
    for word in ("head", "hard_state", "vote 2 commit 20", "snapshot", "s20-t1-n1", "create", "tombstone", "entry"):
        assert word in out
    code, out, _ = call(capsys, "wal", "dump", data_dir, "--group", "2", "--json")
    lines = [json.loads(line) for line in out.splitlines()]
    assert [line["index"] for line in lines if line["kind"] == "entry"] == [1, 2, 3, 4, 5]
    assert {line["group"] for line in lines} == {2}


def test_dump_of_unknown_group_fails_and_lists_known_groups(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    code, out, err = call(capsys, "wal", "dump", data_dir, "--group", "9")
    assert (code, out) == (1, "")
    assert f"--group 9: {data_dir}/wal has no records of this group" in err
    assert "groups with records: 1, 2, 3;" in err


def test_corrupt_log_entry_is_reported_with_location(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """One bit of an entry is flipped. `wal verify` reports its index, and `wal dump` reports its file and offset."""
    path, offset = record_of(data_dir, Kind.ENTRY, 2)
    flip(path, offset)
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert out.splitlines()[-1] == "damaged"
    assert "group 2: 1 log entries from index 5 on are damaged" in out
    code, out, _ = call(capsys, "wal", "dump", data_dir)
    assert code == 1
    assert any(line.startswith(f"! {path} offset ") for line in out.splitlines())


def test_corrupt_hard_state_report_suggests_node_replace(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    path, offset = record_of(data_dir, Kind.HARD_STATE, 1)
    flip(path, offset)
    code, report = called(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert any("paramserver node replace" in line for line in report["damage"])
    assert report["groups"][0]["hard_state_lost"]


def test_corruption_handled_by_earlier_start_is_only_a_note(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """A start marks a replica with a corrupt entry as forgetful. `wal verify` then prints a note and exits with 0."""
    flip(*record_of(data_dir, Kind.ENTRY, 2))
    identity = load_or_create(OsFileSystem(), data_dir, CLUSTER, 1)
    Wal.open(OsFileSystem(), f"{data_dir}/wal", identity.identity(), OPTIONS)[0].close()
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 0
    assert "note: group 2: marked by an earlier start" in out
    assert "forgetful" in out


def test_truncated_or_missing_segment_fails_verification(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """An older segment is truncated and then deleted. `wal verify` exits with 1 both times."""
    identity = load_or_create(OsFileSystem(), data_dir, CLUSTER, 1)
    wal, _ = Wal.open(OsFileSystem(), f"{data_dir}/wal", identity.identity(), OPTIONS)
    wal.write([GroupAppend(group=1, entries=entries(31, 90, size=3_000))])
    wal.sync()
    wal.close()
    path, _ = record_of(data_dir, Kind.ENTRY, 2)
    os.truncate(path, 8_000)
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    os.unlink(path)
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert "damaged or missing" in out


def test_torn_tail_passes_verification(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The last batch of an open log is corrupt. `wal verify` reports a torn tail and exits with 0."""
    identity = load_or_create(OsFileSystem(), data_dir, CLUSTER, 1)
    wal, _ = Wal.open(OsFileSystem(), f"{data_dir}/wal", identity.identity(), OPTIONS)
    wal.write([append(1, 31, 40)])
    wal.sync()
    flip(*record_of(data_dir, Kind.ENTRY, 1))
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 0
    assert "a torn tail of" in out
    wal.close()


def test_unsupported_format_version_is_rejected(
    data_dir: str, capsys: pytest.CaptureFixture[str], monkeypatch: Any
) -> None:
    """The build is patched to expect format version 9. Opening the log and both verify commands reject version 2."""
    monkeypatch.setattr("paramserver.consensus.storage.wal.tables.HEAD_VERSION", 9)
    identity = load_or_create(OsFileSystem(), data_dir, CLUSTER, 1)
    options = replace(OPTIONS, open_copy_bytes_max=1)
    with pytest.raises(Exception, match="head of version 2"):
        Wal.open(OsFileSystem(), f"{data_dir}/wal", identity.identity(), options)
    code, _, err = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert "head of version 2" in err
    monkeypatch.undo()
    monkeypatch.setattr("paramserver.consensus.storage.snapshots.FORMAT_VERSION", 9)
    code, out, _ = call(capsys, "snapshot", "verify", data_dir)
    assert code == 1
    assert "version 2; this build supports 9" in out


def test_foreign_files_are_reported_and_left_alone(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Unrelated files are placed in the log and snapshot directories. Verification lists them and still passes."""
    Path(data_dir, "wal", "notes.txt").write_text("x")
    Path(data_dir, "snapshots", "group-1", "x.bak").write_text("x")
    Path(data_dir, "snapshots", "lost+found").mkdir()
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 0
    assert "notes.txt: a foreign file" in out
    code, out, _ = call(capsys, "snapshot", "verify", data_dir)
    assert code == 0
    assert out.count("a foreign file") == 2


@pytest.mark.parametrize("corruption", ["flip", "cut", "missing", "manifest"])
def test_corrupt_or_missing_snapshot_is_reported(
    data_dir: str, corruption: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """`snapshot verify` exits with 1 and reports the path. For a flipped data bit, it also reports the chunk."""
    path = f"{data_dir}/snapshots/group-1/s20-t1-n1.snapshot"
    if corruption == "flip":
        flip(path, 2_500_000)
    elif corruption == "cut":
        os.truncate(path, 1_000_000)
    elif corruption == "manifest":
        flip(path, os.path.getsize(path) - 20)
    else:
        os.unlink(path)
    code, report = called(capsys, "snapshot", "verify", data_dir)
    assert code == 1
    (snapshot,) = report["snapshots"]
    assert snapshot["state"] == ("missing" if corruption == "missing" else "damaged")
    assert snapshot["path"] == path
    assert corruption != "flip" or "chunk 2 (content offset 2097152)" in snapshot["problem"]


def test_corrupt_identity_file_is_reported(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    flip(f"{data_dir}/identity", 30)
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert f"{data_dir}/identity is damaged" in out


def test_verify_succeeds_and_reports_directory_in_use(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """While the directory is locked, `wal verify` and `snapshot verify` both exit with 0 and report that it is in
    use.
    """
    lock = DirectoryLock(data_dir)
    code, out, _ = call(capsys, "wal", "verify", data_dir)
    assert code == 0
    assert "a server is using this directory" in out
    code, report = called(capsys, "snapshot", "verify", data_dir)
    assert (code, report["in_use"]) == (0, True)
    lock.release()


def test_dump_retries_when_running_server_recycles_segments(
    data_dir: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Segments disappear during a dump. It succeeds after two failed reads, but exits with 1 if they keep failing."""
    real, gone = inspection.dump_log, [2]

    def dump(disk: FileSystem, directory: str) -> Iterator[Any]:
        if gone[0]:
            gone[0] -= 1
            raise StorageFailed("reading the log: No such file")
        return real(disk, directory)

    monkeypatch.setattr(inspection, "dump_log", dump)
    lock = DirectoryLock(data_dir)
    code, out, _ = call(capsys, "wal", "dump", data_dir)
    assert code == 0
    assert "hard_state" in out
    gone[0] = 99
    code, _, err = call(capsys, "wal", "dump", data_dir)
    assert code == 1
    assert "the running server is changing the log: try again" in err
    lock.release()


@pytest.mark.parametrize("command", [("wal", "verify"), ("wal", "dump"), ("snapshot", "verify")])
def test_path_that_is_not_a_data_directory_is_rejected(
    command: tuple[str, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    code, _, err = call(capsys, *command, str(tmp_path / "nowhere"))
    assert code == 2
    assert "does not exist" in err
    code, _, err = call(capsys, *command, str(tmp_path))
    assert code == 2
    assert "not a data directory" in err


def test_log_without_valid_segment_header_is_reported(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """One bit is flipped in the head record of every segment. `wal verify` exits with 1 and reports the cause."""
    for path in Path(data_dir, "wal").iterdir():
        data = bytearray(path.read_bytes())
        for header in list(find_headers(bytes(data), 0, int(path.stem, 16))):
            if header.kind is Kind.HEAD:
                data[header.payload_offset] ^= 1
        path.write_bytes(data)
    code, _, err = call(capsys, "wal", "verify", data_dir)
    assert code == 1
    assert "no segment has a valid header" in err
