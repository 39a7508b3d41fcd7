"""Two clusters with the same members ignore each other."""

import pytest

from paramserver.server.membership.startup import Startup

NAME = "empty_cluster_keeps_serving"
HAZARD = "23: an empty second cluster keeps the addresses of the first"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[second cluster]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Startup, "_is_unused_founder", lambda self: False)
