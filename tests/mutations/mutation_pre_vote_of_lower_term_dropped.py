import pytest

from paramserver.consensus.core.interface import VoteRequest
from paramserver.consensus.core.replica.election import Election

NAME = "pre_vote_of_lower_term_dropped"
HAZARD = "11: a pre-vote with a lower term is dropped without a response"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_election.py::test_stale_pre_vote_is_rejected_with_current_term",
    "tests/unit/consensus/core/test_core_election.py::test_higher_term_and_longer_log_on_different_replicas_still_elect",
]

original = Election.handle_pre_vote_request


def drop_lower(self: Election, request: VoteRequest) -> None:
    if request.term >= self._state.term:
        original(self, request)


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Election, "handle_pre_vote_request", drop_lower)
