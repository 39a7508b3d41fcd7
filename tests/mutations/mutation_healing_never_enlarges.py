"""A group keeps the size that it has."""

import pytest

from paramserver.server.catalogue.placement.balance import Balance

NAME = "healing_never_enlarges"
HAZARD = "22: the metadata group stays at three voters after an outage"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[large metadata group]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Balance, "restored_size", lambda self, group, initial_size: len(self._layout[group]))
