"""A run of complete sums is held only if its first block is, so a later block is applied before its release."""

import pytest

from paramserver.server.shard.leader.aggregation import GradientAggregator

NAME = "run_held_by_its_first_block"
HAZARD = "34: a held sum is applied before its release (S15)"
CAUGHT_BY = ["tests/unit/server/shard/leader/test_shard_run_pushes.py::test_a_run_is_held_if_any_of_its_blocks_is"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    complete = GradientAggregator._complete
    monkeypatch.setattr(
        GradientAggregator, "_complete", lambda self, run, alive, sums: complete(self, run, alive, sums[:1])
    )
