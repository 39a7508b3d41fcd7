import pytest

from paramserver.consensus.core.interface import VoteRequest
from paramserver.consensus.core.replica.election import Election

NAME = "pre_vote_refused_without_term"
HAZARD = "11: a pre-vote rejection does not carry the voter's higher term"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_election.py::test_stale_pre_vote_is_rejected_with_current_term",
    "tests/unit/consensus/core/test_core_election.py::test_higher_term_and_longer_log_on_different_replicas_still_elect",
]


def term_of_the_request(self: Election, request: VoteRequest, *, granted: bool) -> int:
    return request.term


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Election, "_answer_term", term_of_the_request)
