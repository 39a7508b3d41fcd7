"""A node keeps the replicas that their groups dropped while it was away."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_keeps_former_replicas"
HAZARD = "22: a former replica uses memory for good"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[former voter]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_delete_former_replicas", lambda self, groups: None)
