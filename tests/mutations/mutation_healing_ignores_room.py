"""Every replica fits on every node."""

import pytest

from paramserver.server.catalogue.placement.balance import Balance

NAME = "healing_ignores_room"
HAZARD = "22: healing moves replicas to a server without memory for them"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[small spare]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Balance, "fits", lambda self, group, node: True)
