"""Healing admits a new data directory although a group has no leader."""

import pytest

from paramserver.server.catalogue.placement import healing

NAME = "healing_without_leader"
HAZARD = "23: healing excludes the directory that a stopped group needs"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_healing.py::test_healing_waits[leaderless group]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healing, "_require_leader", lambda survey, group: None)
