"""A server does not wait for its peers to accept it."""

import pytest

from paramserver.server.membership.startup import Startup
from paramserver.server.membership.states import Handshakes, State

NAME = "rejected_server_reports_ready"
HAZARD = "23: a server with a replaced directory reports that it is ready"
CAUGHT_BY = [
    "tests/simulation/test_simulation_healing.py::test_a_server_is_not_ready_while_its_peers_reject_its_replaced_directory"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    handshakes = Startup._handshakes
    monkeypatch.setattr(
        Startup, "_handshakes", lambda self: Handshakes.ACCEPTED if self.state is State.STARTED else handshakes(self)
    )
