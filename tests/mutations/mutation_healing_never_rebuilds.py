"""A lost voter is not recreated on its own node."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_never_rebuilds"
HAZARD = "23: without a spare, a wiped server stays empty"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[every server rebuilt]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_rebuild", lambda self, observed, node: False)
