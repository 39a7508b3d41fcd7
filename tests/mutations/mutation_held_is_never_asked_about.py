"""A peer receives a complete snapshot and crashes before installing it. The sender never checks on the peer again."""

import pytest

from paramserver.consensus.runtime.snapshots.sender import SnapshotSender

NAME = "held_is_never_asked_about"
HAZARD = "25: the sender waits forever for a restarted receiver to install a snapshot"
CAUGHT_BY = [
    (
        "tests/unit/consensus/runtime/test_snapshot_transfer.py"
        "::test_a_receiver_that_was_killed_before_it_installed_what_it_holds_is_sent_it_again"
    ),
    "tests/unit/consensus/runtime/test_snapshot_transfer.py::test_a_receiver_whose_restart_closed_no_connection_yet_too",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotSender, "_ask", lambda self, transfer: None)
