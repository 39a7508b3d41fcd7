"""A restarted receiver discards its partially received snapshot."""

import pytest

from paramserver.consensus.storage.interface import File
from paramserver.consensus.storage.snapshots import SnapshotFile

NAME = "transfer_starts_over"
HAZARD = "25: a snapshot transfer keeps restarting instead of resuming at its offset"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_snapshot_transfer.py::test_transfer_resumes_after_receiver_is_killed",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def forget(self: SnapshotFile, file: File) -> None:
        return None

    monkeypatch.setattr(SnapshotFile, "_take_over", forget)
