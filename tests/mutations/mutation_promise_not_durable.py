import pytest

from paramserver.consensus.core.interface import AnyMessage, Prepare, Promise
from paramserver.consensus.core.replica.durability import Durability

NAME = "promise_not_durable"
HAZARD = "43: Paxos: a promise is sent before it is durable, so a restart reuses the ballot"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_paxos.py::test_a_promise_is_sent_only_when_it_is_durable",
    "tests/unit/consensus/core/test_core_paxos.py::test_a_proposer_prepares_only_a_durable_ballot",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    send_durable = Durability.send_durable

    def send_early(self: Durability, message: AnyMessage) -> None:
        (Durability.send if isinstance(message, Prepare | Promise) else send_durable)(self, message)

    monkeypatch.setattr(Durability, "send_durable", send_early)
