"""Only the leader compares a push with its rank's clock, so a push that is in the log twice counts twice."""

import pytest

from paramserver.server.shard.machine.machine import ShardMachine, StepOrder

NAME = "clock_not_checked_in_apply"
HAZARD = "39: an asynchronous push is deduplicated in the leader only (Y1)"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_async.py::test_a_push_that_is_in_the_log_twice_counts_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardMachine, "_step_order", lambda self, version, step: StepOrder.TAKE)
