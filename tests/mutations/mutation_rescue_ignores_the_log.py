"""A rescue reads the snapshots, but does not replay the log after them."""

import pytest

from paramserver.admin.survivors import _Copy

NAME = "rescue_ignores_the_log"
HAZARD = "9: a rescued backup lacks updates that the surviving disk has (W11)"
CAUGHT_BY = [
    "tests/process/test_process_rescue.py::test_one_survivor_gives_the_online_backup_and_stays_unchanged",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_Copy, "entries", lambda self, after, last: ())
