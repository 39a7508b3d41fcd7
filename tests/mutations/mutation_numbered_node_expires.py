"""A node that an operator has added is removed like one that joined automatically."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "numbered_node_expires"
HAZARD = "22: healing removes a node that only an operator may remove"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[long absence]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    expire = Planner._expire
    monkeypatch.setattr(Planner, "_expire", lambda self, node: expire(self, replace(node, expires=True)))
