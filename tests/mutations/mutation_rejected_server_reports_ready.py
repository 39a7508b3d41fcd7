"""A server does not wait for its peers to accept it."""

import pytest

from paramserver.server.membership import states
from paramserver.server.membership.states import Action, State

NAME = "rejected_server_reports_ready"
HAZARD = "23: a server that its peers reject reports that it is ready"
CAUGHT_BY = ["tests/unit/server/test_server_states.py::test_a_rejected_server_is_not_ready"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = states.decide

    def without_waiting(state, found):
        action = decide(state, found)
        return Action.ANNOUNCE if (state, action) == (State.STARTED, Action.WAIT) else action

    monkeypatch.setattr(states, "decide", without_waiting)
