"""A server serves a bounded lookup whatever the age of its state, and reports none."""

import pytest

from paramserver.server.reads.pull import PullService

NAME = "lookup_ignores_its_limit"
HAZARD = "15: a lookup is older than its limit (R3)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_a_bounded_read_fails_once_its_replica_is_too_old",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(PullService, "age_within", lambda *_: 0)
