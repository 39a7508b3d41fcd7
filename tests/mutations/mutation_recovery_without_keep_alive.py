import pytest

from paramserver.consensus.core.paxos.proposer import Proposer

NAME = "recovery_without_keep_alive"
HAZARD = "53: Paxos: acceptors time out during every long recovery"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_paxos.py::test_acceptors_wait_for_a_long_recovery"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Proposer, "promised", lambda self: None)
