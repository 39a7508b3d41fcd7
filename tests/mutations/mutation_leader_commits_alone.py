"""The leader treats itself as a quorum. It commits unreplicated entries and does not step down when it is isolated."""

from collections.abc import Mapping

import pytest

from paramserver.consensus.core.interface import Configuration, ReplicaId
from paramserver.consensus.core.replica import commit
from paramserver.consensus.core.replica.replication import Replication

NAME = "leader_commits_alone"
HAZARD = "10: the leader commits without a quorum"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_replication.py::test_late_acknowledgement_of_an_earlier_term_does_not_count",
    "tests/unit/consensus/core/test_core_replication.py::test_learner_receives_entries_but_does_not_count_for_commit",
    "tests/simulation/api/test_api_without_majority.py::test_a_push_fails_at_its_timeout_and_completes_once_the_majority_returns",
]


def furthest(configuration: Configuration, matches: Mapping[ReplicaId, int]) -> int:
    return max(matches[voter] for voter in configuration.voters if voter in matches)


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit, "committed_index", furthest)
    monkeypatch.setattr(Replication, "lost_quorum", lambda self, elapsed_ms: False)
