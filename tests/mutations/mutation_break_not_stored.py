"""A rank does not store that it has left its loop."""

import pytest

from paramserver.worker.api.model.loop import TrainingLoop

NAME = "break_not_stored"
HAZARD = "37: a restart after an early stop trains on (S32)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_loop_ends.py::test_a_worker_that_is_killed_after_the_break_does_not_train_on",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TrainingLoop, "_leave", lambda self, until: None)
