"""A follower's heartbeat response, restart or reconnection does not trigger replication."""

import pytest

from paramserver.consensus.core.interface import HeartbeatResponse
from paramserver.consensus.core.replica.replication import Replication

NAME = "reset_follower_waits_for_proposal"
HAZARD = "26: a leader with a purged log and a reset follower sends nothing until the next proposal"
CAUGHT_BY = [
    ("tests/unit/consensus/runtime/test_snapshot_transfer.py::test_wiped_follower_catches_up_without_new_proposal")
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    real_answer, real_restarted = Replication.handle_heartbeat_response, Replication.restarted

    def on_response(self: Replication, message: HeartbeatResponse) -> None:
        due = self.due
        real_answer(self, message)
        self.due = due

    def restarted(self: Replication, replica: int) -> None:
        due = self.due
        real_restarted(self, replica)
        self.due = due

    monkeypatch.setattr(Replication, "handle_heartbeat_response", on_response)
    monkeypatch.setattr(Replication, "restarted", restarted)
    monkeypatch.setattr(Replication, "connected", lambda self, replica: None)
