"""A leader without a quorum does not step down, so the followers that it reaches reject all candidates."""

import pytest

from paramserver.consensus.core.replica.replication import Replication

NAME = "leader_without_quorum_goes_on"
HAZARD = "12: heartbeats from a leader without a quorum prevent a new election"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quiescence.py::test_leader_whom_nobody_answers_stops_renewing",
    "tests/unit/consensus/core/test_core_quiescence.py::test_bridge_is_free_of_a_leader_without_a_quorum",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replication, "lost_quorum", lambda self, elapsed_ms: False)
