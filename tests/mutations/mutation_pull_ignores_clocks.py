"""A rank reads from any replica, however far that replica is behind."""

import pytest

from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push.asynchronous import AsyncEngine

NAME = "pull_ignores_clocks"
HAZARD = "39: a pull misses the rank's own pushes, or exceeds the staleness (Y3)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_an_asynchronous_worker_reads_its_own_pushes",
    "tests/simulation/test_simulation_async.py::test_ssp_reaches_its_limit_and_never_exceeds_it",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncEngine, "_want", lambda self, *_: PullTarget())
