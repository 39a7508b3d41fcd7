"""`Run` takes a `break` for an exception."""

import pytest

NAME = "break_stores_nothing"
HAZARD = "37: a job that stops early succeeds, but keeps older weights (J16)"
CAUGHT_BY = [
    "tests/adapters/torch/test_torch_run_endings.py::test_a_break_stores_the_state_and_the_next_job_continues",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    from paramserver.worker.adapters.pytorch.run.loop.leaving import Reader, Way

    monkeypatch.setattr(Reader, "way_out", lambda _: Way.ERROR)
