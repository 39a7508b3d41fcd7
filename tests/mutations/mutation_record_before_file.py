"""The snapshot's record goes into the log while its file is not yet durable."""

import pytest

from paramserver.consensus.storage.snapshots import SnapshotFile

NAME = "record_before_file"
HAZARD = "24: the snapshot record is logged before the snapshot file is durable"
CAUGHT_BY = [
    ("tests/unit/consensus/runtime/test_runtime_snapshots.py::test_snapshot_file_and_record_precede_log_release")
]


def not_synced(self: SnapshotFile) -> None:
    self._open_file().close()
    self._file = None
    self._filesystem.rename(self._temporary, self._path)


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotFile, "_publish", not_synced)
