"""Steps are not deduplicated. The leader treats a retry as the next step, and the state machine accepts any step."""

from dataclasses import replace

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator
from paramserver.server.shard.machine.machine import ShardMachine, StepOrder

NAME = "steps_not_told_apart"
HAZARD = "31: a retry after a timeout applies twice"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_leader.py::test_step_is_applied_once_across_a_leader_change",
    "tests/unit/server/shard/machine/test_shard_machine.py::test_update_logged_twice_is_applied_once",
]

admit = GradientAggregator._admit


def as_the_next(self, stream, run, indexes, rules):
    return admit(self, stream, replace(run, step=max(run.step, self._versions[indexes.start])), indexes, rules)


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GradientAggregator, "_admit", as_the_next)
    monkeypatch.setattr(ShardMachine, "_step_order", lambda self, version, step: StepOrder.TAKE)
