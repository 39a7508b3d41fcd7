"""`Run` only warns if it cannot store its last step."""

import pytest

NAME = "unstored_run_exits_with_0"
HAZARD = "37: a job succeeds although its result is stored nowhere (J16)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_run_endings.py::test_a_script_without_its_result_finishes_and_then_fails",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.job import outcome

    monkeypatch.setattr(outcome, "fail_at_exit", lambda *_: None)
