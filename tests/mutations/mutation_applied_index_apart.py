"""Each snapshot overwrites the same state file, while the applied index is stored in the log."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import GroupId, SnapshotMeta
from paramserver.consensus.storage import snapshots
from paramserver.consensus.storage.snapshots import SnapshotFiles

NAME = "applied_index_apart"
HAZARD = "9: the applied index is stored separately from the state that it describes"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_snapshot_files.py::test_snapshot_contents_match_recorded_index_after_any_fault[stop]",
    "tests/unit/consensus/storage/test_snapshot_files.py::test_snapshot_contents_match_recorded_index_after_any_fault[fail]",
]

_decode_meta = snapshots.decode_meta


def _one_file(directory: str, group: GroupId, snapshot_id: str) -> str:
    return f"{directory}/group-{group}/state.snapshot"


def _nothing(self: SnapshotFiles, group: GroupId, meta_or_id: SnapshotMeta | str, *in_use: object) -> None:
    """Do nothing: a single state file has no index to verify and no older file to delete."""


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "snapshot_path", _one_file)
    monkeypatch.setattr(SnapshotFiles, "verify", _nothing)
    monkeypatch.setattr(SnapshotFiles, "delete_older", _nothing)
    manifest = SnapshotFiles._manifest

    def _believe(self: SnapshotFiles, file, path, group, snapshot_id):  # type: ignore[no-untyped-def]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(snapshots, "decode_meta", lambda data: replace(_decode_meta(data), snapshot_id=snapshot_id))
            return manifest(self, file, path, group, snapshot_id)

    monkeypatch.setattr(SnapshotFiles, "_manifest", _believe)
