"""A leader sums contributions with different plans, and applies the plan that reached it first."""

from dataclasses import replace

import pytest

from paramserver.server.shard.aggregation import GradientAggregator
from paramserver.server.shard.streams import RankStream
from paramserver.wire.frames import PushFrame

NAME = "plans_not_compared"
HAZARD = "37: two data groups apply one step with different hyperparameters (S14)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_ranks_that_disagree_on_the_plan_apply_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    judge = GradientAggregator._judge

    def first_plan(self: GradientAggregator, stream: RankStream, frame: PushFrame) -> bool:
        round_ = self._rounds[self._checked(frame)]
        return judge(self, stream, frame if round_ is None else replace(frame, plan=round_.plan))

    monkeypatch.setattr(GradientAggregator, "_judge", first_plan)
