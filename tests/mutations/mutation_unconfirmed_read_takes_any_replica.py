"""Without a quorum, a read takes any replica instead of the most advanced one."""

import pytest

from paramserver.worker.pull import puller

NAME = "unconfirmed_read_takes_any_replica"
HAZARD = "15: a replica that is far behind serves a read although a better one is reachable (R7)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_without_a_quorum_the_most_advanced_replica_responds",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(puller._Round, "most_advanced", lambda _, candidates: candidates)
