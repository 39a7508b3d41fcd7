"""The state machine ignores a hold, so it applies updates that were logged after the hold."""

import pytest

from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import RejectReason

NAME = "hold_is_advice"
HAZARD = "34: only the leader enforces a hold on updates, and the state machine does not (S9, S11)"
CAUGHT_BY = [
    "tests/unit/server/shard/test_shard_rates.py::test_hold_blocks_its_step_until_the_rate_is_set",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = ShardMachine._problem

    def without_hold(self, *arguments):
        found = problem(self, *arguments)
        return None if getattr(found, "reason", None) is RejectReason.RATE_CHANGE_PENDING else found

    monkeypatch.setattr(ShardMachine, "_problem", without_hold)
