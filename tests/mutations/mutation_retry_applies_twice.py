"""The leader proposes a retried push while the first proposal is pending, and the state machine applies both."""

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator
from paramserver.server.shard.machine.machine import ShardMachine, StepOrder

NAME = "retry_applies_twice"
HAZARD = "31: a retry after a timeout applies twice"
CAUGHT_BY = ["tests/simulation/test_simulation_training.py::test_resent_step_is_applied_once"]

admit = GradientAggregator._admit


def assume_lost(self, stream, run, indexes, rules):
    sums = filter(None, self._sums[indexes.start : indexes.stop])
    self._order.discard([one for one in sums if one.run is not None and stream not in one.waiting])
    return admit(self, stream, run, indexes, rules)


def take_both(self: ShardMachine, version: int, step: int) -> StepOrder:
    return StepOrder.TAKE if step <= version else StepOrder.AHEAD


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GradientAggregator, "_admit", assume_lost)
    monkeypatch.setattr(ShardMachine, "_step_order", take_both)
