"""Each node counts as a machine of its own."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.placement import planning

NAME = "healing_ignores_machines"
HAZARD = "22: a majority stays on one machine"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[shared machines]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts_of = planning.hosts_of
    monkeypatch.setattr(
        planning, "hosts_of", lambda placement, survey: hosts_of(placement, replace(survey, machines={}))
    )
