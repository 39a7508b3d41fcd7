"""`Run` only warns about state that it knows a restart to lack."""

import pytest

NAME = "run_resumes_without_known_state"
HAZARD = "37: a restart resets a schedule, an optimizer or a position (J15)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_run_missing.py::test_the_first_job_rejects_state_that_a_restart_would_lack",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.tracking import missing

    report = missing.report
    monkeypatch.setattr(missing, "report", lambda cause, remedy, exact: report(cause, remedy, exact=False))
