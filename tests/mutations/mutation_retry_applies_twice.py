"""The leader proposes a retried push while the first proposal is pending, and the state machine applies both."""

import pytest

from paramserver.server.shard.aggregation import GradientAggregator
from paramserver.server.shard.machine import ShardMachine, StepOrder
from paramserver.server.shard.streams import RankStream
from paramserver.wire.frames import PushFrame

NAME = "retry_applies_twice"
HAZARD = "31: a retry after a timeout applies twice"
CAUGHT_BY = ["tests/simulation/test_simulation_training.py::test_resent_step_is_applied_once"]

judge = GradientAggregator._judge


def assume_lost(self: GradientAggregator, stream: RankStream, frame: PushFrame) -> bool:
    index = self.info.index_of(frame.block)
    round_ = self._rounds[index] if index is not None else None
    if round_ is not None and round_.proposed and stream not in round_.waiting:
        self._kill(round_)
    return judge(self, stream, frame)


def take_both(self: ShardMachine, version: int, step: int) -> StepOrder:
    return StepOrder.TAKE if step <= version else StepOrder.AHEAD


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GradientAggregator, "_judge", assume_lost)
    monkeypatch.setattr(ShardMachine, "_step_order", take_both)
