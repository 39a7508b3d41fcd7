"""A session file does not follow the node list."""

import pytest

from paramserver.worker.cluster.session_follower import SessionFollower

NAME = "session_keeps_first_addresses"
HAZARD = "23: no worker can restart once every address has changed"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[every machine replaced]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SessionFollower, "changed", lambda self: None)
