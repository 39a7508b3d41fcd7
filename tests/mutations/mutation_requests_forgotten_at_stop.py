"""A stopping replica drops its pending reads and membership changes."""

import pytest

from paramserver.consensus.runtime.group import GroupHandle

NAME = "requests_forgotten_at_stop"
HAZARD = "28: pending requests get no response when a replica stops"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_members.py::test_a_change_that_waits_gets_an_outcome_when_the_node_stops",
    "tests/unit/consensus/runtime/test_runtime_reads.py::test_reads_that_wait_are_bounded_and_answered_when_the_node_stops",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupHandle, "_end_requests", lambda self, reason: None)
