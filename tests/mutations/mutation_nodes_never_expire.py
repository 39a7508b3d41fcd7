"""A node that joined automatically stays a member for good."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "nodes_never_expire"
HAZARD = "22: the node list grows with every replaced machine"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[expiry]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_expire", lambda self, node: None)
