"""The core's observable state omits leadership transfers, so the host misses a transfer that the core starts."""

import pytest

from paramserver.consensus.core.raft import RaftCore

NAME = "hand_over_in_silence"
HAZARD = "16: a disk stall starts a leadership transfer that fails, and the group stalls forever"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_transfer.py::test_observable_state_changes_when_transfer_starts_and_ends",
    "tests/unit/consensus/runtime/test_runtime_members.py::test_listener_sees_start_and_end_of_transfer_caused_by_stall",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    observable_state = RaftCore.observable_state
    monkeypatch.setattr(RaftCore, "observable_state", lambda self: observable_state(self)[:-1])
