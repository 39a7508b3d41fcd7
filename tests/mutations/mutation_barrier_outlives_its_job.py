"""A barrier does not tell jobs apart, so a job that starts over passes the previous job's steps at once."""

import pytest

from paramserver.server.catalogue.locks.barriers import Barriers

NAME = "barrier_outlives_its_job"
HAZARD = "33: a job that starts over passes a barrier alone (L5)"
CAUGHT_BY = ["tests/simulation/api/test_api_barriers.py::test_only_a_worker_of_the_same_job_passes_alone"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Barriers, "_is_of_later_job", lambda self, arrival: False)
