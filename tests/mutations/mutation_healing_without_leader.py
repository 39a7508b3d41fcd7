"""Healing admits a new data directory although a group has no leader."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_without_leader"
HAZARD = "23: healing excludes the directory that a stopped group needs"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[stopped group]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_stopped_groups_on", lambda self, node: [])
