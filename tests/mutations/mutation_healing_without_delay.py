"""Every absence is long enough for a repair."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_without_delay"
HAZARD = "22: a restart makes healing move replicas"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[brief fault]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_is_due", lambda self, node, delay_ms: not self._is_protected(node))
