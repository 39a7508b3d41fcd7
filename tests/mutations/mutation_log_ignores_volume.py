"""Groups compact their logs regardless of the free space."""

import pytest

from paramserver.consensus.runtime.policies.disk_budget import DiskBudget

NAME = "log_ignores_volume"
HAZARD = "59: the log fills the volume before the first snapshot"
CAUGHT_BY = [
    "tests/simulation/test_simulation_saturation.py::test_smallest_volume_trains_without_filling[3-48]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(DiskBudget, "tick", lambda self, now_ms: None)
