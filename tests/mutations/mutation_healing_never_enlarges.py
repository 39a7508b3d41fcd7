"""A group keeps the size that it has."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_never_enlarges"
HAZARD = "22: the groups stay at three voters although the cluster is set to five"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[five replicas]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_grow_to_count", lambda self, groups: None)
