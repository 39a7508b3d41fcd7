"""A restarted rank requests its tracked state for step N and receives the state for step N - 1."""

import pytest

from paramserver.server.shard.machine.rank_values import RankValues

NAME = "tracked_state_one_step_off"
HAZARD = "37: the weights and the tracked state come from different steps (S17)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_restarted_rank_resumes_from_the_record_of_its_step",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    newest = RankValues.newest
    monkeypatch.setattr(RankValues, "newest", lambda self, key, rank, step: newest(self, key, rank, step - 1))
