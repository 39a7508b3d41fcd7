import pytest

from paramserver.consensus.core.paxos.ballot import rank
from paramserver.consensus.core.paxos.proposer import Proposer
from paramserver.consensus.core.paxos.recovery import LogRecovery

NAME = "recovered_configuration_ignored"
HAZARD = "51: Paxos: promises are not counted again under a recovered configuration"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_paxos.py::test_promises_are_counted_again_under_a_recovered_configuration"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def lead_when_fetched(self: Proposer, recovery: LogRecovery) -> None:
        if rank(self._state.log) >= rank(recovery.promise):
            self._lead()
        else:
            recovery.send_due()

    monkeypatch.setattr(Proposer, "_log_changed", lead_when_fetched)
