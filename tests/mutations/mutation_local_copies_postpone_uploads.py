"""Each local copy restarts the pacer's interval between durable versions."""

import pytest

NAME = "local_copies_postpone_uploads"
HAZARD = "29: with local copies, the pacer never asks for a durable version"
CAUGHT_BY = [
    (
        "tests/adapters/torch/test_torch_run_schedule.py::"
        "test_a_day_of_the_default_schedule_keeps_its_budget_and_a_fresh_durable_version"
    ),
    "tests/adapters/torch/test_torch_run_schedule.py::test_a_run_with_default_settings_keeps_storing_durable_versions",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.job.pacing import Pacer

    paused = Pacer.paused

    def restarting(self, now, pause_s):
        paused(self, now, pause_s)
        self._copied_at = now

    monkeypatch.setattr(Pacer, "paused", restarting)
