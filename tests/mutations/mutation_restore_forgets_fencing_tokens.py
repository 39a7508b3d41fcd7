"""A restore does not raise the new cluster's fencing tokens above those of the backup."""

import pytest

from paramserver.admin import backup

NAME = "restore_forgets_fencing_tokens"
HAZARD = "33: fencing tokens fall across a restore (L3)"
CAUGHT_BY = [
    "tests/process/test_process_locks.py::test_tokens_rise_across_restore_and_outage_stops_command",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup, "lock_token_floor", lambda manifest, now_s: 0)
