"""The response to an append request of an earlier term carries a match index, which the present term counts."""

from dataclasses import replace

import pytest

from paramserver.consensus.core.interface import AnyMessage, AppendRequest
from paramserver.consensus.core.replica import core
from paramserver.consensus.core.replica.state import ReplicaState

NAME = "earlier_term_append_acknowledged"
HAZARD = "5: a leader that was elected twice counts the response to an append of its earlier term"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_replication.py::test_late_append_of_an_earlier_term_commits_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    original = core.answer_to_earlier_term

    def wrong(state: ReplicaState, message: AnyMessage) -> AnyMessage | None:
        response = original(state, message)
        return replace(response, match_index=state.log.flushed) if isinstance(message, AppendRequest) else response

    monkeypatch.setattr(core, "answer_to_earlier_term", wrong)
