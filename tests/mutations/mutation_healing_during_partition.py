"""Healing treats nodes that fall silent together as dead."""

import pytest

from paramserver.server.catalogue.placement import healing

NAME = "healing_during_partition"
HAZARD = "22: a partition makes healing move replicas"
CAUGHT_BY = [
    "tests/simulation/test_simulation_healing.py::test_healing_waits_and_reports_why[0]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healing, "_partition", lambda survey, absences: "")
