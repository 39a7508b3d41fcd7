"""The health check counts every server that responds, even if it is empty, unfit or behind."""

import pytest

from paramserver.server.observe import redundancy

NAME = "health_counts_any_responder"
HAZARD = "57: the health check allows a stop that halts every group"
CAUGHT_BY = [
    "tests/unit/server/observe/test_observe_health.py::test_an_empty_node_does_not_allow_stopping_another",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        redundancy, "_why_not_ready", lambda leader, state, voter, nodes: "" if voter.node in nodes else "down"
    )
    monkeypatch.setattr(redundancy, "_are_connected", lambda one, other: True)
