"""The response to a heartbeat of an earlier term repeats its round number, which the present term uses again."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import AnyMessage, Heartbeat
from paramserver.consensus.core.replica import core
from paramserver.consensus.core.replica.state import ReplicaState

NAME = "read_confirmed_by_an_earlier_term"
HAZARD = "15: a leader that was elected twice confirms a read with a heartbeat of its earlier term"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_reads.py::test_late_heartbeat_of_an_earlier_term_confirms_no_read",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = core.answer_to_earlier_term

    def wrong(state: ReplicaState, message: AnyMessage) -> AnyMessage | None:
        response = original(state, message)
        return replace(response, round=message.round) if isinstance(message, Heartbeat) else response

    monkeypatch.setattr(core, "answer_to_earlier_term", wrong)
