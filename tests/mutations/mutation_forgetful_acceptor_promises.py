import pytest

from paramserver.consensus.core.paxos.acceptor import Acceptor

NAME = "forgetful_acceptor_promises"
HAZARD = "44: Paxos: an acceptor that lost accepted entries promises"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_paxos.py::test_a_forgetful_acceptor_neither_promises_nor_serves_its_log"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Acceptor, "_may_promise", lambda self, proposer: self._state.vote in (0, proposer))
