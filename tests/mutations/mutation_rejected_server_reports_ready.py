"""A server does not wait for its peers to accept it."""

import pytest

from paramserver.server.membership.member import Member

NAME = "rejected_server_reports_ready"
HAZARD = "23: a server with a replaced directory reports that it is ready"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[late mount]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def accepted(self):
        return None

    monkeypatch.setattr(Member, "_accepted", accepted)
