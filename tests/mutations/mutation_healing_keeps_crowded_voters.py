"""A group never shrinks to survive the loss of a zone."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_keeps_crowded_voters"
HAZARD = "22: three of five voters stay in one zone"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[crowded founders]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    shrink = Planner._shrink
    monkeypatch.setattr(Planner, "_shrink", lambda self, one, kept: self._lagging_in(one) and shrink(self, one, kept))
