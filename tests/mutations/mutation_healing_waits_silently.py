"""Healing does not say why it cannot repair a node."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_waits_silently"
HAZARD = "22: nothing reports a repair that cannot start"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[small spare]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_why_waiting", lambda self, node: "")
