"""Servers do not check the cluster ID of a request."""

import pytest

from paramserver.net import identity

NAME = "another_cluster_obeyed"
HAZARD = "41: a new cluster serves requests meant for an earlier cluster at the same address"
CAUGHT_BY = [
    "tests/simulation/test_simulation_system.py::test_a_client_of_another_cluster_is_never_served",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "check", lambda asked, here, address: None)
