"""An empty server takes no notice when a node of its cluster reaches it."""

import pytest

from paramserver.consensus.transport.grpc.introduction import Introductions

NAME = "empty_server_ignores_its_cluster"
HAZARD = "23: wiped founders start a second cluster"
CAUGHT_BY = ["tests/simulation/test_simulation_healing.py::test_script[empty founders]"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Introductions, "_note_predecessor", lambda self, request: None)
