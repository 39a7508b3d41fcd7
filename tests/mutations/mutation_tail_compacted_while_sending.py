"""The entries after a snapshot are released while that snapshot is being sent to a peer."""

import pytest

from paramserver.consensus.runtime.snapshots.sender import SnapshotSender

NAME = "tail_compacted_while_sending"
HAZARD = "25: the log tail is compacted while a transfer runs"
CAUGHT_BY = [
    ("tests/unit/consensus/runtime/test_runtime_snapshots.py::test_leader_keeps_log_after_snapshot_being_sent"),
    "tests/unit/consensus/runtime/test_snapshot_transfer.py::test_leader_keeps_snapshot_and_log_for_interrupted_transfer",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotSender, "kept_for", lambda self: None)
