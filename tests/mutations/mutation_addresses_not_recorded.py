"""The metadata group keeps a node's first address."""

import pytest

from paramserver.server.catalogue import leader

NAME = "addresses_not_recorded"
HAZARD = "23: workers look for a server at its former address"
CAUGHT_BY = [
    "tests/simulation/test_simulation_stories.py::test_a_running_worker_follows_a_cluster_that_restarts_at_new_addresses"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(leader, "recording", lambda nodes, moved: None)
