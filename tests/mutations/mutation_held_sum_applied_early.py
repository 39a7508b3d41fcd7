"""The leader ignores the ranks' requests to hold a sum, and holds sums only for gradient clipping."""

from dataclasses import replace

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator

NAME = "held_sum_applied_early"
HAZARD = "34: a held sum is applied before its release (S15)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_held_step_is_applied_only_after_it_is_submitted",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    admit = GradientAggregator._admit

    def without_hold(self, stream, run, indexes, rules):
        return admit(self, stream, replace(run, hold=False), indexes, rules)

    monkeypatch.setattr(GradientAggregator, "_admit", without_hold)
