"""Healing ignores `node drain --leaders-only`."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.placement import absences
from paramserver.server.catalogue.placement.healing import Planner

NAME = "healing_during_maintenance"
HAZARD = "22: healing empties a node that is in maintenance"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[maintenance]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    sample = absences.sample

    def with_all_nodes(placement, survey):
        found = sample(placement, survey)
        return replace(found, failing=found.failing | (placement.nodes.keys() - survey.up))

    monkeypatch.setattr(absences, "sample", with_all_nodes)
    monkeypatch.setattr(Planner, "_is_protected", lambda self, node: False)
