"""Corrupt backups, unsuitable directories and other backup failures are reported with their cause."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import pytest

from paramserver.admin import backup, backup_checks, backup_folder
from paramserver.admin.backup import Leaderless
from paramserver.admin.backup_folder import BackupError, Damaged, Manifest, WrongFolder
from paramserver.admin.requests import ClusterView, GroupView
from paramserver.cli import entry
from paramserver.common.conditions import Condition
from paramserver.errors import CheckpointError, FailedPrecondition
from paramserver.wire.records import Record
from paramserver.worker.checkpoint import files

STORED = Path(__file__).parents[1] / "compat" / "backup-1"


@pytest.fixture
def backup_dir(tmp_path: Path) -> Path:
    return Path(shutil.copytree(STORED, tmp_path / "backup"))


def changed(name: str, change: Callable[[bytes], bytes]) -> Callable[[Path], object]:
    """Return a function that applies `change` to one file of a backup."""
    return lambda backup_dir: (backup_dir / name).write_bytes(change((backup_dir / name).read_bytes()))


def newer(raw: bytes) -> bytes:
    return json.dumps(json.loads(raw) | {"version": 2}).encode()


def flipped(raw: bytes) -> bytes:
    return raw[:100] + bytes([raw[100] ^ 1]) + raw[101:]


DEFECTS: dict[str, tuple[Callable[[Path], object], int, str]] = {
    "missing": (shutil.rmtree, 2, "does not exist"),
    "a file": (lambda backup_dir: (shutil.rmtree(backup_dir), backup_dir.write_text("")), 2, "is not a directory"),
    "no manifest": (lambda path: (path / "manifest.json").unlink(), 2, "is not a backup: it has no manifest.json"),
    "unfinished": (
        lambda backup_dir: (backup_dir / "manifest.json").rename(backup_dir / "unfinished.json"), 2, "was not finished",
    ),
    "foreign": (changed("manifest.json", lambda _: b"{}"), 2, "does not belong to a paramserver backup"),
    "newer": (changed("manifest.json", newer), 1, "has format version 2; this program reads version 1"),
    "another step": (changed("manifest.json", lambda raw: raw.replace(b'"step": 2', b'"step": 3')), 1, "is corrupt"),
    "half a manifest": (changed("manifest.json", lambda raw: raw[:500]), 1, "is corrupt"),
    "a file is gone": (lambda backup_dir: (backup_dir / "model-2.npz").unlink(), 1, "model-2.npz is missing"),
    "a file is short": (changed("model-2.npz", lambda raw: raw[:-9]), 1, "model-2.npz has 1015 bytes, not 1024"),
    "a flipped bit": (changed("model-1.npz", flipped), 1, "model-1.npz is corrupt: its SHA-256 differs"),
}  # fmt: skip


@pytest.mark.parametrize("defect", DEFECTS)
def test_verify_rejects_missing_or_corrupt_backup(
    defect: str, backup_dir: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """For each defect, `backup verify` exits with the expected code and prints the cause."""
    corrupt, expected, cause = DEFECTS[defect]
    corrupt(backup_dir)
    with patch.dict(os.environ):
        code = entry.run(["backup", "verify", str(backup_dir)])
    assert (code, cause in capsys.readouterr().err) == (expected, True)


@pytest.mark.parametrize(
    ("change", "cause"),
    [
        (lambda saved: replace(saved, spec=replace(saved.spec, name="other")), "does not contain the trained model"),
        (lambda saved: replace(saved, rates=tuple((at, 0.1) for at in range(1025))), "1025 changes of the learning"),
        (lambda saved: replace(saved, rates=((1, -1.0),)), "invalid metadata"),
        (lambda saved: replace(saved, records=(Record("tracked", 0, 0, bytes(17 << 20)),)), "exceeds"),
    ],
)
def test_verify_rejects_an_intact_file_that_no_cluster_would_load(backup_dir: Path, change: Any, cause: str) -> None:
    manifest, path = backup_folder.read(backup_dir), backup_dir / "model-1.npz"
    size = files.write(path, change(files.read(path)))
    stored = backup_folder.StoredFile(path.name, size, backup_folder._sha256(path))
    with pytest.raises(Damaged, match=f"kept: .*{cause}"):
        backup_checks.check(backup_dir, replace(manifest, models=(replace(manifest.models[0], stored=stored),)), Mock())


def test_a_tensor_whose_name_safetensors_reserves_is_not_saved_in_that_format(tmp_path: Path) -> None:
    saved = files.read(STORED / "model-1.npz")
    first, *others = saved.spec.tensors
    saved = replace(saved, spec=replace(saved.spec, tensors=(replace(first, name="__metadata__"), *others)))
    with pytest.raises(CheckpointError, match="safetensors reserves"):
        files.write(tmp_path / "m.safetensors", saved)
    files.write(tmp_path / "m.npz", saved)
    assert files.read(tmp_path / "m.npz").spec == saved.spec


def test_verify_accepts_stored_backup(capsys: pytest.CaptureFixture[str]) -> None:
    with patch.dict(os.environ):
        assert entry.run(["backup", "verify", str(STORED), "--json"]) == 0
    shown = json.loads(capsys.readouterr().out)
    assert [(model["name"], model["step"]) for model in shown["models"]] == [("kept", 2), ("rounds", 2)]


def test_new_backup_rejects_unsuitable_directory(backup_dir: Path, tmp_path: Path) -> None:
    """The destination cannot be a finished backup, a non-empty directory, a file or a path without a parent."""
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "notes.txt").write_text("")
    (tmp_path / "file").write_text("")
    wrong = {
        backup_dir: "contains a finished backup",
        tmp_path / "full": "is not empty: it contains notes.txt",
        tmp_path / "file": "Not a directory",
        tmp_path / "not mounted" / "monday": "does not exist",
    }
    for path, cause in wrong.items():
        with pytest.raises(WrongFolder, match=cause):
            backup_folder.open_new(path)


def test_unfinished_backup_is_resumed(tmp_path: Path) -> None:
    """An unfinished backup is reopened for the same cluster, and its partial file is removed. A concurrent writer
    and a different cluster are rejected.
    """
    path = tmp_path / "new"
    with backup_folder.open_new(path):
        assert path.is_dir()
    assert not path.exists(), "an unused directory must be removed"
    with backup_folder.open_new(path) as writer:
        with pytest.raises(WrongFolder, match="another process is writing a backup"):
            backup_folder.open_new(path)
        writer.begin("aa", ["f1", "f2"])
        begun = writer.manifest
        (path / ".model-3.npz.x.tmp").write_text("half a model")
    for cluster, directory_ids in (("bb", ["f1"]), ("aa", ["f3"])):
        with backup_folder.open_new(path) as writer, pytest.raises(WrongFolder, match="of another cluster"):
            writer.begin(cluster, directory_ids)
    with backup_folder.open_new(path) as writer:
        assert writer.manifest == begun
        writer.begin("aa", ["f2", "f3"])
        assert os.listdir(path) == ["unfinished.json"]
        assert writer.finish() == backup_folder.read(path)


def test_full_disk_is_reported_and_manifest_is_kept(tmp_path: Path) -> None:
    """A manifest update fails with ENOSPC. The error gives the cause, and the previous manifest is still readable."""
    with backup_folder.open_new(tmp_path / "new") as writer:
        writer.begin("aa", ["f1"])
        with patch.object(os, "fsync", side_effect=OSError(28, "No space left on device")):
            with pytest.raises(BackupError, match="could not be written: No space left on device"):
                writer.put(Manifest())
    with backup_folder.open_new(tmp_path / "new") as writer:
        assert writer.manifest.cluster == "aa"


def test_manifest_cannot_name_file_outside_backup(backup_dir: Path) -> None:
    """A manifest with a valid checksum refers to `../secret`. It is rejected as corrupt."""
    manifest = json.loads((backup_dir / "manifest.json").read_text())["backup"]
    manifest["models"][0]["stored"]["file"] = "../secret"
    text = {"kind": backup_folder.KIND, "version": 1, "sha256": backup_folder._named(manifest), "backup": manifest}
    (backup_dir / "manifest.json").write_text(json.dumps(text))
    with pytest.raises(Damaged):
        backup_folder.read(backup_dir)


def test_backup_waits_for_leaders_then_times_out() -> None:
    """The backup polls until every group has a leader. After its timeout, it names the leaderless group."""
    groups = [GroupView(group, leader, 1, ()) for group, leader in ((0, 1), (1, 0), (2, 3))]
    views = [ClusterView(1, (), tuple(groups[:led]), (), ()) for led in (2, 2, 1)]
    admin: Any = Mock(clock=time, members=Mock(side_effect=[*views, views[0]]))
    with patch.object(backup, "POLL_S", 0):
        assert backup._led(admin) == views[2]
    with patch.object(backup, "LEADER_S", -1), pytest.raises(Leaderless, match="group 1 had no leader"):
        backup._led(admin)


def test_backup_retries_while_another_save_is_running() -> None:
    """The backup reports a conflicting save once and retries until its timeout. It does not retry other errors."""
    report, busy = Mock(), FailedPrecondition("version 3 of model 'm' is being saved by another")
    busy.condition = Condition.PINNED
    clock = Mock(monotonic=Mock(return_value=0.0))
    assert backup._patiently(Mock(clock=clock), "m", Mock(side_effect=[busy, busy, busy, 7]), report) == 7
    first_s, *later_s = (call.args[0] for call in clock.sleep.call_args_list)
    assert 0 < first_s <= 0.5 <= min(later_s) <= max(later_s) <= 1.0
    report.line.assert_called_once_with(f"m is waiting: {busy.cause}")
    with patch.object(backup, "PATIENCE_S", -1), pytest.raises(FailedPrecondition, match="is being saved"):
        backup._patiently(Mock(clock=time), "m", Mock(side_effect=busy), report)
    other = Mock(side_effect=FailedPrecondition("model 'm' needs rounds, which is missing on node 2"))
    with pytest.raises(FailedPrecondition, match="is missing on node 2"):
        backup._patiently(Mock(clock=time), "m", other, report)
    other.assert_called_once()
