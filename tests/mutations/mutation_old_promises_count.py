import pytest

from paramserver.consensus.core.interface import Promise
from paramserver.consensus.core.paxos import PaxosCore

NAME = "old_promises_count"
HAZARD = "45: Paxos: promises of an older ballot count"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_paxos.py::test_promises_of_an_older_ballot_do_not_count"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    earlier = PaxosCore._handle_earlier_term
    monkeypatch.setattr(
        PaxosCore, "_handle_earlier_term", lambda self, one: isinstance(one, Promise) or earlier(self, one)
    )
