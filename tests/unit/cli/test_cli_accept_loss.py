"""Tests the output, effect and exit codes of `paramserver wal accept-loss`."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from paramserver.cli import codes
from paramserver.cli.entry import run
from paramserver.consensus.core.interface import HardState
from paramserver.consensus.storage.filesystem import DirectoryLock, OsFileSystem
from paramserver.consensus.storage.identity import load_or_create
from paramserver.consensus.storage.interface import GroupAppend, Recovery
from paramserver.consensus.storage.wal.records import Kind, find_headers
from paramserver.consensus.storage.wal.segments import segment_numbers, segment_path
from paramserver.consensus.storage.wal.wal import Wal
from tests.unit.consensus.storage.logs import OPTIONS, append

CLUSTER = b"c" * 16
WORDS = ("wal", "accept-loss")


def start(path: str) -> tuple[Wal, Recovery]:
    disk = OsFileSystem()
    identity = load_or_create(disk, path, CLUSTER, 1)
    identity.remember_peer(2, b"p" * 16)
    opened = Wal.open(disk, f"{path}/wal", identity.identity(), OPTIONS)
    identity.activate()
    return opened


def corrupt_last_record(path: str, kind: Kind) -> None:
    """Flip a bit in group 1's last record of this kind in each segment."""
    for number in segment_numbers(OsFileSystem(), f"{path}/wal"):
        segment = Path(segment_path(f"{path}/wal", number))
        data = bytearray(segment.read_bytes())
        hits = [header for header in find_headers(bytes(data), 0, number) if header.kind is kind and header.group == 1]
        if hits:
            data[hits[-1].payload_offset] ^= 4
            segment.write_bytes(data)


@pytest.fixture
def data_dir(tmp_path: Path) -> str:
    """The data directory of a cleanly stopped node with groups 1 and 2. Its name needs shell quoting."""
    path = str(tmp_path / "my data")
    DirectoryLock(path).release()
    wal, _ = start(path)
    for group in (1, 2):
        wal.write([GroupAppend(group=group, hard_state=HardState(3, 2, 4)), append(group, 1, 9, term=3)])
    wal.sync()
    wal.close()
    return path


def call(capsys: pytest.CaptureFixture[str], path: str, *args: str, group: int = 1) -> tuple[int, str]:
    code = run([*WORDS, "--data-dir", path, "--group", str(group), *args])
    shown = capsys.readouterr()
    return code, shown.out + shown.err


def forgetful(path: str) -> bool:
    """Reopen the log and return whether group 1's replica is marked as having possibly lost entries."""
    wal, recovery = start(path)
    wal.close()
    return recovery.groups[1].forgetful


def test_preview_prints_the_command_that_accepts_the_loss(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """Entry 9 of group 1 is corrupt. The preview changes nothing, and the command that it prints keeps entries 1 to
    8 and clears the forgetful flag.
    """
    corrupt_last_record(data_dir, Kind.ENTRY)
    code, out = call(capsys, data_dir)
    assert code == codes.OK, out
    assert "FORGETFUL" in out
    assert "index 8, of term 3" in out
    assert "above index 8 may be lost permanently" in out
    assert forgetful(data_dir), "the preview must not accept the loss"
    line = out.splitlines()[-1].strip()
    assert line == f"paramserver wal accept-loss --data-dir '{data_dir}' --group 1 --keep-up-to 8"
    assert run(shlex.split(line)[1:]) == codes.OK
    assert "keeps what this replica holds, up to index 8 of term 3" in capsys.readouterr().out
    wal, recovery = start(data_dir)
    wal.close()
    assert not recovery.groups[1].forgetful
    assert recovery.groups[1].hard_state == HardState(3, 2, 4)
    assert [each.index for each in recovery.groups[1].entries] == list(range(1, 9))
    assert [each.index for each in recovery.groups[2].entries] == list(range(1, 10))


def test_wrong_keep_up_to_index_is_rejected(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """The log is intact up to index 8. Indexes 7 and 9 are rejected, and the error suggests 8."""
    corrupt_last_record(data_dir, Kind.ENTRY)
    for index in ("7", "9"):
        code, out = call(capsys, data_dir, "--keep-up-to", index)
        assert code == codes.REFUSED
        assert f"has entries up to index 8, not {index}" in out
        assert "--keep-up-to 8" in out
    assert forgetful(data_dir)


def test_intact_replica_unknown_group_and_lost_vote_are_rejected(
    data_dir: str, capsys: pytest.CaptureFixture[str]
) -> None:
    """Each case is rejected with or without --keep-up-to. For a corrupt vote, the error suggests replacing the node."""
    for args in ((), ("--keep-up-to", "9")):
        code, out = call(capsys, data_dir, *args)
        assert (code, "not forgetful" in out) == (codes.REFUSED, True)
        code, out = call(capsys, data_dir, *args, group=7)
        assert (code, "no replica of group 7; it has groups 1, 2" in out) == (codes.USAGE, True)
    corrupt_last_record(data_dir, Kind.HARD_STATE)
    for args in ((), ("--keep-up-to", "9")):
        code, out = call(capsys, data_dir, *args)
        assert (code, "paramserver node replace" in out) == (codes.REFUSED, True)


def test_directory_of_a_running_server_is_rejected(data_dir: str, capsys: pytest.CaptureFixture[str]) -> None:
    """While the data directory is locked, the command fails and the replica stays forgetful."""
    corrupt_last_record(data_dir, Kind.ENTRY)
    lock = DirectoryLock(data_dir)
    for args in ((), ("--keep-up-to", "8")):
        code, out = call(capsys, data_dir, *args)
        assert (code, "in use by another process" in out) == (codes.REFUSED, True)
    lock.release()
    assert forgetful(data_dir)


def test_invalid_directory_or_arguments_are_rejected(
    data_dir: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A wrong directory, a negative index and a missing --group are usage errors. A missing identity file is a
    failed check.
    """
    assert call(capsys, str(tmp_path / "nothing"))[0] == codes.USAGE
    assert call(capsys, str(tmp_path))[0] == codes.USAGE
    assert not (tmp_path / "lock").exists()
    assert call(capsys, data_dir, "--keep-up-to", "-1")[0] == codes.USAGE
    code = run([*WORDS, "--data-dir", data_dir])
    assert (code, "--group is missing" in capsys.readouterr().err) == (codes.USAGE, True)
    (Path(data_dir) / "identity").unlink()
    assert call(capsys, data_dir)[0] == codes.CHECK_FAILED
