"""The log is released once the snapshot file exists, before the snapshot record is durable."""

import pytest

from paramserver.consensus.core.interface import SnapshotMeta
from paramserver.consensus.runtime.snapshots.writer import SnapshotWriter

NAME = "log_released_before_record"
HAZARD = "24: the log is released before the snapshot record is durable"
CAUGHT_BY = [
    ("tests/unit/consensus/runtime/test_runtime_snapshots.py::test_snapshot_file_and_record_precede_log_release")
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    real = SnapshotWriter.record

    def record(self: SnapshotWriter, meta: SnapshotMeta, done, **options):  # type: ignore[no-untyped-def]
        self._services.writer.release(self._group, meta.index + 1)
        real(self, meta, done, **options)

    monkeypatch.setattr(SnapshotWriter, "record", record)
