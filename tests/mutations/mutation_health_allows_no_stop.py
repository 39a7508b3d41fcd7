"""The health check counts no replica as ready."""

import pytest

from paramserver.server.observe import redundancy

NAME = "health_allows_no_stop"
HAZARD = "57: the health check blocks a rolling restart of a healthy cluster"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[hidden-quota]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(redundancy, "_why_not_ready", lambda leader, state, voter, nodes: "is far behind")
