"""Closing a handle or a client ignores a failed push that the script has never waited for."""

import pytest

from paramserver.worker.api.model.loop import TrainingLoop

NAME = "close_hides_a_failed_push"
HAZARD = "4: a job succeeds although its last push was not stored"
CAUGHT_BY = ["tests/process/test_process_plain_scripts.py::test_closing_raises_for_a_push_that_cannot_finish"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(TrainingLoop, "unnoticed_problem", lambda self: "")
