"""A restarted rank restores the state of the previous step, but does not repeat that step."""

import pytest

from paramserver.worker.api.model.tracking import Tracker

NAME = "tracked_iteration_not_repeated"
HAZARD = "37: the state misses one iteration (S17)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_tracking.py::test_a_job_with_early_stopping_is_bit_identical_after_a_kill",
    "tests/simulation/api/test_api_tracking.py::test_state_and_positions_count_each_batch_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def stay(self: Tracker, step: int) -> None:
        pass

    monkeypatch.setattr(Tracker, "_go_back", stay)
