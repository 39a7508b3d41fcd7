import pytest

from paramserver.consensus.core.paxos import proposer

NAME = "longest_log_wins"
HAZARD = "46: Paxos: the longest log is recovered instead of the log with the highest ballot"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_paxos.py::test_the_log_of_the_highest_ballot_wins_over_the_longest"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposer, "rank", lambda log: (log.last_index, log.last_term))
