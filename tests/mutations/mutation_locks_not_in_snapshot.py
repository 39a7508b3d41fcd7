"""A replica that is restored from a snapshot has lost the queues of all locks."""

import pytest

from paramserver.server.catalogue import snapshots
from paramserver.server.catalogue.locks.records import Locks

NAME = "locks_not_in_snapshot"
HAZARD = "33: a snapshot omits the holders of locks (L1)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_locks.py::test_format_6_stays_readable",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshots, "Locks", lambda last_token, _, barriers: Locks(last_token, {}, barriers))
