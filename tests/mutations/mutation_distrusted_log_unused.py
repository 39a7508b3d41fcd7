import pytest

from paramserver.consensus.core.raft.core import RaftElection
from paramserver.consensus.core.replica.election import Election

NAME = "distrusted_log_unused"
HAZARD = "54: the leader dies while the replica with the longer log is being rebuilt, and no replica can win"
CAUGHT_BY = [
    "tests/simulation/test_simulation_recovery.py::test_group_recovers_when_longest_log_is_on_distrusted_replica"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RaftElection, "_fit", Election._fit)
