"""A pull with ALLOW_STALE waits for a confirmation, as a linearizable pull does."""

import pytest

from paramserver.worker.pull.puller import Puller

NAME = "pull_never_falls_back"
HAZARD = "28: a pull with ALLOW_STALE fails while a replica could serve it (R7)"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_consistency.py::test_allow_stale_retries_a_busy_replica_before_reading_stale_data",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def nothing(self, *_):
        return False

    monkeypatch.setattr(Puller, "_ask_unconfirmed", nothing)
