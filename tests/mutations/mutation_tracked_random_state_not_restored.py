"""A restart restores the tracked objects, but not the random generators."""

import pytest

NAME = "tracked_random_state_not_restored"
HAZARD = "37: a restarted worker draws other dropout masks (S17)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_tracking.py::test_script_killed_in_every_step_is_bit_identical",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.optimizer.state import tracking

    monkeypatch.setattr(tracking, "set_random_state", lambda state, moves=None: None)
