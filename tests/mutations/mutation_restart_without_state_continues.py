"""A restart that lacks state only logs a warning, so a loop that begins at 0 trains its finished steps again."""

import pytest

NAME = "restart_without_state_continues"
HAZARD = "37: a restarted script continues without its loop's position or its tracked objects (S17)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_missing_state.py::test_a_loop_that_would_train_finished_steps_again_raises",
    "tests/adapters/torch/test_torch_missing_state.py::test_objects_without_a_stored_state_raise_at_every_restart",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.optimizer import participant

    report = participant.lacks_state
    monkeypatch.setattr(participant, "lacks_state", lambda cause, hint, **_: report(cause, hint, accepted=True))
