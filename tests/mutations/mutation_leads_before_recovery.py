import pytest

from paramserver.consensus.core.paxos.proposer import Proposer

NAME = "leads_before_recovery"
HAZARD = "47: Paxos: a proposer leads and serves reads before it has fetched the log"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_paxos.py::test_a_proposer_neither_leads_nor_reads_before_it_has_recovered_the_log"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    recovered = Proposer._recovered
    monkeypatch.setattr(Proposer, "_recovered", lambda self: self._recovery is not None or recovered(self))
