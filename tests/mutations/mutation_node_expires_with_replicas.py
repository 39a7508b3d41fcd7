"""A silent node is removed although it still has voters."""

import pytest

from paramserver.server.catalogue.placement import planning

NAME = "node_expires_with_replicas"
HAZARD = "22: healing excludes a directory that still counts"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[no spare]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(planning, "hosted", lambda placement, survey: {})
