"""The followers of a leader that the worker cannot reach count as recovering."""

import pytest

from paramserver.worker.cluster import recovery

NAME = "unreachable_leader_renews"
HAZARD = "57: a worker that cannot reach one leader waits forever"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[hidden-quota]",
    "tests/unit/worker/test_worker_recovery.py::test_the_default_timeout_expires_without_a_recovery",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(recovery, "_leaders_out_of_reach", lambda statuses: {})
