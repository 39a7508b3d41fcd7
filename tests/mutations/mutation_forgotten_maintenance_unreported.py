"""A maintenance raises no alarm, however long it lasts."""

import pytest

from paramserver.server.catalogue.placement.registrar import Registrar

NAME = "forgotten_maintenance_unreported"
HAZARD = "22: nothing reports a node that healing may not replace"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[maintenance]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Registrar, "alarms", lambda self: [])
