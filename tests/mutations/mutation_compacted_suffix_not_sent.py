import pytest

from paramserver.consensus.core.paxos.acceptor import Acceptor

NAME = "compacted_suffix_not_sent"
HAZARD = "49: Paxos: the donor has compacted the missing entries, and sends nothing"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_paxos.py::test_a_compacted_prefix_is_recovered_from_the_donors_snapshot"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Acceptor, "_offer_snapshot", lambda self, proposer: None)
