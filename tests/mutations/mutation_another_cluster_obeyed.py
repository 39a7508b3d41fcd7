"""Servers do whatever they are asked, for whichever cluster it was meant."""

import pytest

from paramserver.net import identity

NAME = "another_cluster_obeyed"
HAZARD = "41: what is gone reaches what came after it under the same name or address"
CAUGHT_BY = [
    "tests/simulation/test_simulation_system.py::test_a_client_of_another_cluster_is_never_served",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(identity, "check", lambda asked, here, address: None)
