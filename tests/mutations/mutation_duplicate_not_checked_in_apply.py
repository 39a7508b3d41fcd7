"""The state machine accepts any step number, so a retried command is applied twice."""

import pytest

from paramserver.server.shard.machine.machine import ShardMachine, StepOrder

NAME = "duplicate_not_checked_in_apply"
HAZARD = "34: only the leader detects duplicates, and the state machine does not"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/test_shard_machine.py::test_update_logged_twice_is_applied_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardMachine, "_step_order", lambda self, version, step: StepOrder.TAKE)
