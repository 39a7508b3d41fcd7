import pytest

from paramserver.consensus.core.paxos.recovery import LogRecovery

NAME = "donor_restart_unnoticed"
HAZARD = "52: Paxos: the donor restarts with another log during the recovery"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_paxos.py::test_proposer_ignores_entries_from_restarted_donor"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LogRecovery, "is_source", lambda self, message: message.sender == self.promise.sender)
