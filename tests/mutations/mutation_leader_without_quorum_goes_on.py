"""A leader without a quorum does not step down, so the followers that it reaches reject all candidates."""

import pytest

from paramserver.consensus.core.replica.replication import Replication

NAME = "leader_without_quorum_goes_on"
HAZARD = "12: heartbeats from a leader without a quorum prevent a new election"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quiescence.py::test_leader_that_receives_no_responses_is_replaced",
    "tests/unit/consensus/core/test_core_quiescence.py::test_leader_that_reaches_only_one_follower_is_replaced",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replication, "lost_quorum", lambda self, elapsed_ms: False)
