"""A data group applies a new learning rate on arrival instead of at the scheduled step."""

import pytest

from paramserver.server.shard.machine.step_state import StepState

NAME = "rate_changes_when_told"
HAZARD = "37: blocks switch to a new learning rate at different steps (S11)"
CAUGHT_BY = [
    "tests/unit/server/shard/test_shard_rates.py::test_new_rate_takes_effect_at_its_step",
    "tests/simulation/test_simulation_rate_changes.py::test_learning_rate_changes_at_same_step_in_all_blocks",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(StepState, "rate_at", lambda self, step: self.rates[-1].learning_rate if self.rates else None)
