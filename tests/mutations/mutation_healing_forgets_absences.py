"""Each metadata leader counts the absences from zero."""

import pytest

from paramserver.server.catalogue.placement.facts import Absences
from paramserver.server.catalogue.placement.healer import Healer

NAME = "healing_forgets_absences"
HAZARD = "22: frequent elections keep healing from starting"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[changing leader]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    run = Healer.run

    async def forgetful_run(self):
        self._absences = Absences()
        await run(self)

    monkeypatch.setattr(Healer, "run", forgetful_run)
