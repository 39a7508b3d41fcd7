import pytest

from paramserver.consensus.core import quorum
from paramserver.consensus.core.interface import Configuration, ReplicaId

NAME = "one_majority_of_a_joint_configuration"
HAZARD = "10: a joint configuration commits with a majority of the new voters only"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quorum.py::test_joint_quorum_needs_old_and_new_majorities",
    "tests/unit/consensus/core/test_core_quorum.py::test_committed_index_is_the_highest_that_a_quorum_holds",
    "tests/unit/consensus/core/test_core_quorum.py::test_joint_election_outcome_matches_naive_count",
]


def new_voters_only(configuration: Configuration) -> tuple[tuple[ReplicaId, ...], ...]:
    return (configuration.voters,)


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "electorates", new_voters_only)
