"""A core's observable state leaves out that leadership is being handed over: an owner that did not ask for the transfer
hears neither of its beginning nor of its end."""

import pytest

from paramserver.consensus.core.raft import RaftCore

NAME = "hand_over_in_silence"
HAZARD = "16: the disk stalls while heartbeats go on; the hand-over fails, and the group stands still for ever"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_transfer.py::test_the_observable_state_shows_a_hand_over_and_its_end",
    "tests/unit/consensus/runtime/test_runtime_members.py::test_the_owner_hears_of_a_hand_over_that_a_stalled_disk_began",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    observable_state = RaftCore.observable_state
    monkeypatch.setattr(RaftCore, "observable_state", lambda self: observable_state(self)[:-1])
