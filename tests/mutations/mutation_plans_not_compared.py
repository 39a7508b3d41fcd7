"""A leader sums contributions with different plans, and applies the plan that reached it first."""

from dataclasses import replace

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator

NAME = "plans_not_compared"
HAZARD = "37: two data groups apply one step with different hyperparameters (S14)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_ranks_that_disagree_on_the_plan_apply_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    take = GradientAggregator._take

    def first_plan(self, stream, run):
        block_sum = self._sums[self.info.index_of(run.block)]
        return take(self, stream, run if block_sum is None else replace(run, plan=block_sum.plan))

    monkeypatch.setattr(GradientAggregator, "_take", first_plan)
