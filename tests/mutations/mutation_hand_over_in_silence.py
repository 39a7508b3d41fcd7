"""The core's observable state omits leadership transfers, so the host misses a transfer that the core starts."""

import pytest

from paramserver.consensus.core.raft import RaftCore

NAME = "hand_over_in_silence"
HAZARD = "16: a disk stall starts a leadership transfer that fails, and the group stalls forever"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_transfer.py::test_the_observable_state_shows_a_hand_over_and_its_end",
    "tests/unit/consensus/runtime/test_runtime_members.py::test_the_owner_hears_of_a_hand_over_that_a_stalled_disk_began",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    observable_state = RaftCore.observable_state
    monkeypatch.setattr(RaftCore, "observable_state", lambda self: observable_state(self)[:-1])
