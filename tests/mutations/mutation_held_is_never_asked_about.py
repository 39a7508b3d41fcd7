"""A peer receives a complete snapshot and crashes before installing it. The sender never checks on the peer again."""

import pytest

from paramserver.consensus.runtime.snapshots.sender import SnapshotSender

NAME = "held_is_never_asked_about"
HAZARD = "25: the sender waits forever for a restarted receiver to install a snapshot"
CAUGHT_BY = [
    (
        "tests/unit/consensus/runtime/test_snapshot_transfer.py"
        "::test_snapshot_is_resent_if_receiver_is_killed_before_install"
    ),
    "tests/unit/consensus/runtime/test_snapshot_transfer.py::test_receiver_recovers_from_unnoticed_restart_before_install",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotSender, "_ask", lambda self, transfer: None)
