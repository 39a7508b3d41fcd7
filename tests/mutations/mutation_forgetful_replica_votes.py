import pytest

from paramserver.consensus.core.replica.election import Election

NAME = "forgetful_replica_votes"
HAZARD = "23: a replica whose acknowledged entries are gone helps to elect a leader that lacks them"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_rejoin.py::test_forgetful_replica_does_not_vote",
    "tests/unit/consensus/core/test_core_rejoin.py::test_committed_entry_survives_loss_of_one_of_two_copies",
    "tests/unit/consensus/core/test_core_random.py::test_random_faults_preserve_safety",
    "tests/unit/consensus/runtime/test_runtime_corruption.py::test_forgetful_majority_stalls_until_operator_accepts_loss",
]


def as_if_nothing_was_lost(self: Election) -> bool:
    return True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Election, "_remembers", as_if_nothing_was_lost)
