"""A leader with a stalled disk keeps its leadership."""

import pytest

from paramserver.consensus.core.raft import RaftCore

NAME = "stalled_leader_stays"
HAZARD = "16: the leader's disk stalls while its heartbeats continue, which blocks the group"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_transfer.py::test_group_replaces_leader_with_stalled_disk",
    "tests/unit/consensus/core/test_core_transfer.py::test_stalled_leader_steps_down_when_transfer_times_out",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftCore, "_leave_when_stalled", lambda self: None)
