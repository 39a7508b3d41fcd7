"""A default read continues without a confirmation, as if its caller had passed ALLOW_STALE."""

import pytest

from paramserver.worker import reader
from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.types.consistency import ALLOW_STALE

NAME = "default_read_falls_back"
HAZARD = "15: a default read omits acknowledged pushes (R7)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_a_default_read_fails_without_a_majority",
    "tests/simulation/api/test_api_read_faults.py::test_a_default_read_waits_for_an_election",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reader, "_NEWEST_ROWS", PullTarget(consistency=ALLOW_STALE))
    monkeypatch.setattr(reader, "LINEARIZABLE", ALLOW_STALE)
