import pytest

from paramserver.consensus.core.interface import AnyMessage, AppendRequest
from paramserver.consensus.core.paxos import PaxosCore

NAME = "accept_keeps_promise"
HAZARD = "42: Paxos: accepting entries does not raise the promise"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_paxos.py::test_an_acceptor_that_accepted_a_ballot_rejects_lower_ones"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    follow_term = PaxosCore._follow_term

    def accept_without_promising(self: PaxosCore, message: AnyMessage) -> bool:
        higher = isinstance(message, AppendRequest) and message.term > self._state.term
        return higher or follow_term(self, message)

    monkeypatch.setattr(PaxosCore, "_follow_term", accept_without_promising)
