"""A server with a full disk keeps its leadership."""

import pytest

from paramserver.consensus.runtime.policies.preference import Preference

NAME = "full_leader_stays"
HAZARD = "57: one full volume stops a job that would survive that server's death"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[filled-volume]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Preference, "_retreat", lambda self, verdict, now_ms: None)
