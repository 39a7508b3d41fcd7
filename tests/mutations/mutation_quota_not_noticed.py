"""The disk budget trusts the free space that the file system reports."""

import pytest

from paramserver.consensus.runtime.policies.volume import Volume

NAME = "quota_not_noticed"
HAZARD = "57: under a disk quota, the log stops the cluster for good"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired.py::test_known_fault_reaches_its_policy[hidden-quota]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Volume, "check_quota", lambda self, needed_bytes, again: None)
