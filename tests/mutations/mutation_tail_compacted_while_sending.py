"""The entries after a snapshot are released while that snapshot is being sent to a peer."""

import pytest

from paramserver.consensus.runtime.snapshots.sender import SnapshotSender

NAME = "tail_compacted_while_sending"
HAZARD = "25: the log tail is compacted while a transfer runs"
CAUGHT_BY = [
    (
        "tests/unit/consensus/runtime/test_runtime_snapshots.py"
        "::test_the_log_a_receiver_will_need_is_kept_while_it_is_sent_a_snapshot"
    ),
    "tests/unit/consensus/runtime/test_snapshot_transfer.py::test_the_log_and_the_file_are_kept_for_a_peer_that_may_go_on",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SnapshotSender, "kept_for", lambda self: None)
