"""A server never acts on a peer's newer node list."""

import pytest

from paramserver.server.membership.standing import Standing

NAME = "rejected_server_stays_locked_out"
HAZARD = "23: a server whose volume was mounted late is locked out for good"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[late mount]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Standing, "_supersession", lambda self, directory, source: "")
