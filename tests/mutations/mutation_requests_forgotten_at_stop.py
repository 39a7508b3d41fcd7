"""A stopping replica drops its pending reads and membership changes."""

import pytest

from paramserver.consensus.runtime.group.handle import GroupHandle

NAME = "requests_forgotten_at_stop"
HAZARD = "28: pending requests get no response when a replica stops"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_members.py::test_stop_completes_pending_change_as_unknown",
    "tests/unit/consensus/runtime/test_runtime_reads.py::test_pending_reads_are_limited_and_completed_on_stop",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupHandle, "_end_requests", lambda self, reason: None)
