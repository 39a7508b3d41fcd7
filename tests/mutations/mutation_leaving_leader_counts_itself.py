from collections.abc import Collection, Mapping

import pytest

from paramserver.consensus.core import quorum
from paramserver.consensus.core.interface import Configuration, ReplicaId
from paramserver.consensus.core.replica import commit

NAME = "leaving_leader_counts_itself"
HAZARD = "10: a leader that is no longer a voter counts itself, and commits without a quorum"
CAUGHT_BY = [
    "tests/paper/test_paper_membership.py::test_6_a_leader_that_is_not_in_the_new_configuration_does_not_count_itself",
    "tests/unit/consensus/core/test_core_membership.py::test_departing_leader_does_not_count_itself_for_commit",
]


def of_all_that_hold(configuration: Configuration, matches: Mapping[ReplicaId, int]) -> int:
    """Count every replica toward the majority, including non-voters."""
    held: Collection[int] = sorted(matches.values(), reverse=True)
    return list(held)[quorum.majority(len(configuration.voters)) - 1]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commit, "committed_index", of_all_that_hold)
