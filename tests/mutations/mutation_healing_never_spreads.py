"""Healing leaves a crowded group as it is."""

import pytest

from paramserver.server.catalogue.placement.balance import Balance

NAME = "healing_never_spreads"
HAZARD = "22: a majority stays in one zone after an outage"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[zone outage]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Balance, "spreading_move", lambda self, group, sources, targets=None: None)
