"""A rank reads from any replica, however far that replica is behind."""

import pytest

from paramserver.worker.pull.puller import PullTarget
from paramserver.worker.push.asynchronous import AsyncEngine
from paramserver.worker.reader import Reader

NAME = "pull_ignores_clocks"
HAZARD = "39: a pull misses the rank's own pushes, or exceeds the staleness (Y3)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_read_faults.py::test_an_asynchronous_worker_reads_its_own_pushes",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncEngine, "_want", lambda self, *_: PullTarget())
    monkeypatch.setattr(Reader, "note_seen", lambda self, got: None)  # The version of a push would be a floor too.
