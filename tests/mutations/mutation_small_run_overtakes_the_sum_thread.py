"""The event loop adds a small run although the sum thread still has an earlier run for the same sum."""

import pytest

from paramserver.server.shard.leader.admission import ModelPushes

NAME = "small_run_overtakes_the_sum_thread"
HAZARD = "36: two threads change one sum at the same time (S31)"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_run_pushes.py::test_a_small_run_follows_a_large_one_to_the_sum_thread",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ModelPushes, "_jobs", property(lambda self: 0, lambda self, value: None), raising=False)
