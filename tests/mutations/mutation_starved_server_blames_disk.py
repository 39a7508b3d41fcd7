"""A server does not notice that it waits for a core."""

import pytest

from paramserver.consensus.runtime.policies import speed

NAME = "starved_server_blames_disk"
HAZARD = "57: the status blames the disk of a server with a CPU quota"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[CPU-quota]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(speed, "_starvation", lambda usage, peers: 0.0)
    monkeypatch.setattr(speed, "_relative_stretch", lambda usage, peers: 1.0)
