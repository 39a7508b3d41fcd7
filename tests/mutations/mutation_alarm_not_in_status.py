"""The status of an unfit server lacks its alarm."""

import pytest

from paramserver.server.observe.fault_alarms import FaultAlarms

NAME = "alarm_not_in_status"
HAZARD = "57: the status hides the alarm of an unfit server"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[filled-volume]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FaultAlarms, "lines", lambda self: [])
