import pytest

from paramserver.consensus.core.replica.follower import Follower

NAME = "ack_before_flush"
HAZARD = "4: a follower acknowledges before its own write is durable"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_follower.py::test_entries_are_acknowledged_only_once_durable",
    "tests/unit/consensus/core/test_core_follower.py::test_duplicate_append_is_not_acknowledged_until_durable",
    "tests/unit/consensus/core/test_core_follower.py::test_empty_append_does_not_acknowledge_pending_write",
    "tests/unit/consensus/core/test_core_follower.py::test_heartbeat_response_reports_only_durable_entries",
]


def whatever_was_received(self: Follower) -> int:
    return self.verified


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Follower, "durable_match", whatever_was_received)
