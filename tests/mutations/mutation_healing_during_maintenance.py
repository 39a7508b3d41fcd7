"""Healing ignores `node drain --leaders-only`."""

import pytest

from paramserver.server.catalogue.placement import healing

NAME = "healing_during_maintenance"
HAZARD = "22: healing empties a node that is in maintenance"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_healing.py::test_healing_waits[silent in maintenance]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healing, "_maintenance", lambda placement: "")
