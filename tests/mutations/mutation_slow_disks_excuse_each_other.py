"""A server compares its disk only with a quorum of its peers."""

import pytest

from paramserver.consensus.runtime.policies.capacity import CapacityHistory

NAME = "slow_disks_excuse_each_other"
HAZARD = "57: two slow disks of three are called fit"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired_scripts.py::test_two_slow_disks_of_three_stay_reported_until_they_are_repaired",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CapacityHistory, "decline", lambda self, usage, own, peers: 0.0)
