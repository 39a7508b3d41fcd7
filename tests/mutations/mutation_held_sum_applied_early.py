"""The leader ignores the ranks' requests to hold a sum, and holds sums only for gradient clipping."""

from dataclasses import replace

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator
from paramserver.server.shard.leader.streams import RankStream
from paramserver.wire.frames import PushFrame

NAME = "held_sum_applied_early"
HAZARD = "34: a held sum is applied before its release (S15)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_held_step_is_applied_only_after_it_is_submitted",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    take = GradientAggregator._add_to_sum

    def without_hold(self: GradientAggregator, stream: RankStream, frame: PushFrame, index: int, wants: bool) -> None:
        take(self, stream, replace(frame, hold=False), index, wants)

    monkeypatch.setattr(GradientAggregator, "_add_to_sum", without_hold)
