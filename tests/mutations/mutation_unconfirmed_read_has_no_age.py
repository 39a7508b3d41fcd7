"""An unconfirmed result reports an age of 0."""

import pytest

from paramserver.worker.pull.floors import Floors

NAME = "unconfirmed_read_has_no_age"
HAZARD = "15: an old result looks current (R7)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_a_handle_fails_instead_of_going_back",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Floors, "unconfirmed_age_ms", lambda *_: 0)
