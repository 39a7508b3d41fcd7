"""An unfit server logs no alarm."""

import pytest

from paramserver.server.observe.fault_alarms import FaultAlarms

NAME = "alarm_not_logged"
HAZARD = "57: a full volume raises no alarm"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[filled-volume]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FaultAlarms, "log_changes", lambda self: [])
