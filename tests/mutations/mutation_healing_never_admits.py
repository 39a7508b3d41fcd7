"""A wiped server waits for an operator."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_never_admits"
HAZARD = "23: a wiped server is never admitted"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[late mount]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_admit", lambda self, node: None)
