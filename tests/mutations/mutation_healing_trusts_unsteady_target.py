"""A node that has just failed is as good a target as any other."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_trusts_unsteady_target"
HAZARD = "22: replicas keep returning to a server that crashes in a loop"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[crash loop in a zone]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    targets = Planner._targets
    monkeypatch.setattr(Planner, "_targets", lambda self, observed, steady: targets(self, observed, steady=False))
