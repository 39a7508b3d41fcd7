"""The handshake accepts a server of any release."""

import pytest

from paramserver.server import features

NAME = "too_old_peer_is_accepted"
HAZARD = "41: a server of 0.11.0 returns, and receives log entries that it cannot apply"
CAUGHT_BY = [
    "tests/simulation/test_simulation_minimum_version.py::test_a_server_of_0_11_0_is_told_to_upgrade_to_0_12_0",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(features, "is_supported", lambda _: True)
