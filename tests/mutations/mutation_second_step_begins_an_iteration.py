"""Every step stores a record of its own, so a restart enters the loop with the state of an iteration's middle."""

import pytest

NAME = "second_step_begins_an_iteration"
HAZARD = "37: a restarted rank is out of phase with the others (S17)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_iterations.py::test_a_restart_in_an_iteration_with_three_steps_stays_in_phase",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.optimizer.state.tracking import Tracker

    monkeypatch.setattr(Tracker, "_to_store", lambda self, _: self._current.record)
