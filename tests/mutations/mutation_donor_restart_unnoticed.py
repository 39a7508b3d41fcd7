import pytest

from paramserver.consensus.core.paxos.recovery import LogRecovery

NAME = "donor_restart_unnoticed"
HAZARD = "52: Paxos: the donor restarts with another log during the recovery"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_paxos.py::test_entries_of_a_restarted_donor_are_not_taken_for_the_promised_log"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LogRecovery, "is_source", lambda self, message: message.sender == self.promise.sender)
