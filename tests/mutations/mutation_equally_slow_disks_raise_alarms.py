"""A server compares its disk with its own record, even if its peers are as slow."""

import math
from dataclasses import replace

import pytest

from paramserver.consensus.runtime.policies.capacity import CapacityHistory

NAME = "equally_slow_disks_raise_alarms"
HAZARD = "58: three equally slow servers are all called unfit"
CAUGHT_BY = [
    "tests/simulation/test_simulation_impaired_scripts.py::test_three_slow_disks_of_three_raise_no_alarm",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    decline = CapacityHistory.decline

    def against_own_record(self, usage, own, peers):
        return decline(self, usage, own, [replace(own, capacity_bytes_per_s=math.inf)])

    monkeypatch.setattr(CapacityHistory, "decline", against_own_record)
