"""A server dials only the addresses that it has stored."""

import pytest

from paramserver.server.membership.standing import Standing

NAME = "peers_not_sought"
HAZARD = "23: a cluster that restarts at new addresses never finds itself"
CAUGHT_BY = [
    "tests/simulation/test_simulation_stories.py::test_a_running_worker_follows_a_cluster_that_restarts_at_new_addresses"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Standing, "_missing", lambda self: set())
