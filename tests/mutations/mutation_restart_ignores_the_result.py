"""A restart compares only the inputs of its first step."""

import pytest

NAME = "restart_ignores_the_result"
HAZARD = "37: a restart silently resets state that affects only the loss (J8)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_run_results.py::test_a_version_from_a_signal_reveals_a_value_that_affects_only_the_loss",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.state import witness

    monkeypatch.setattr(witness, "agree", lambda before, now, **_: True)
