"""A node that the metadata leader cannot reach counts as lagging in every group."""

import pytest

from paramserver.server.catalogue.placement.observations import Survey

NAME = "healing_trusts_its_own_links"
HAZARD = "22: one broken link makes healing move healthy replicas"
CAUGHT_BY = ["tests/unit/server/catalogue/test_catalogue_healing.py::test_healing_waits[heard by the leader]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Survey, "leader_reaches", lambda self, observed, node: node in self.up)
