"""A group of five never drops a voter that cannot be replaced."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_keeps_dead_voters"
HAZARD = "22: a dead voter counts toward the majority for good"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[large metadata group]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_shrink", lambda self, observed, kept: None)
