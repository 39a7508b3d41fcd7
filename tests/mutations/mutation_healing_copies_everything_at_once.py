"""Healing has no limit on the copies in progress."""

import pytest

from paramserver.server.catalogue.placement import healing

NAME = "healing_copies_everything_at_once"
HAZARD = "22: the copies of a repair saturate the remaining servers"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[many groups]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healing, "COPIES_MAX", 1000)
