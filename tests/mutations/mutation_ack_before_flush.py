import pytest

from paramserver.consensus.core.replica.follower import Follower

NAME = "ack_before_flush"
HAZARD = "4: a follower acknowledges before its own write is durable"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_follower.py::test_entries_are_acknowledged_only_once_durable",
    "tests/unit/consensus/core/test_core_follower.py::test_duplicate_of_what_is_being_written_is_not_acknowledged",
    "tests/unit/consensus/core/test_core_follower.py::test_empty_request_behind_what_is_being_written_is_not_acknowledged",
    "tests/unit/consensus/core/test_core_follower.py::test_heartbeat_answer_speaks_of_the_flushed_cursor",
]


def whatever_was_received(self: Follower) -> int:
    return self.verified


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Follower, "durable_match", whatever_was_received)
