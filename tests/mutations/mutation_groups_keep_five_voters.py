"""No group shrinks when an operator lowers the number of replicas."""

import pytest

from paramserver.server.catalogue.placement.healing import Planner

NAME = "groups_keep_five_voters"
HAZARD = "22: the groups ignore a lower number of replicas"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_replica_count.py::test_a_group_that_shrinks_drops_its_dead_voters",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Planner, "_shrink_to_count", lambda self, groups: None)
