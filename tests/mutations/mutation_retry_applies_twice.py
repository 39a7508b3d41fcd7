"""The leader proposes a retried push while the first proposal is pending, and the state machine applies both."""

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator
from paramserver.server.shard.leader.streams import RankStream
from paramserver.server.shard.machine.machine import ShardMachine, StepOrder
from paramserver.wire.frames import PushFrame

NAME = "retry_applies_twice"
HAZARD = "31: a retry after a timeout applies twice"
CAUGHT_BY = ["tests/simulation/test_simulation_training.py::test_resent_step_is_applied_once"]

admit = GradientAggregator._admit_frame


def assume_lost(self: GradientAggregator, stream: RankStream, frame: PushFrame) -> bool:
    index = self.info.index_of(frame.block)
    block_sum = self._order.sums[index] if index is not None else None
    if block_sum is not None and block_sum.proposed and stream not in block_sum.waiting:
        self._order.discard(block_sum)
    return admit(self, stream, frame)


def take_both(self: ShardMachine, version: int, step: int) -> StepOrder:
    return StepOrder.TAKE if step <= version else StepOrder.AHEAD


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GradientAggregator, "_admit_frame", assume_lost)
    monkeypatch.setattr(ShardMachine, "_step_order", take_both)
