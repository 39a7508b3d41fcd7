"""A leader sums contributions with different plans, and applies the plan that reached it first."""

from dataclasses import replace

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator
from paramserver.server.shard.leader.streams import RankStream
from paramserver.wire.frames import PushFrame

NAME = "plans_not_compared"
HAZARD = "37: two data groups apply one step with different hyperparameters (S14)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_ranks_that_disagree_on_the_plan_apply_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    admit = GradientAggregator._admit_frame

    def first_plan(self: GradientAggregator, stream: RankStream, frame: PushFrame) -> bool:
        block_sum = self._order.sums[self._validate(frame)]
        return admit(self, stream, frame if block_sum is None else replace(frame, plan=block_sum.plan))

    monkeypatch.setattr(GradientAggregator, "_admit_frame", first_plan)
