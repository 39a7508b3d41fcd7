"""Readiness checks only the replicas that a node holds."""

import pytest

from paramserver.server.observe.readiness import Readiness

NAME = "rebuilding_node_is_ready"
HAZARD = "23: a node that is being rebuilt is ready, so the next machine is replaced too"
CAUGHT_BY = [
    "tests/unit/server/observe/test_observe_readiness.py::test_a_node_is_not_ready_while_it_lacks_a_replica",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(self: Readiness, me: object) -> list[str]:
        return []

    monkeypatch.setattr(Readiness, "_missing", nothing)
