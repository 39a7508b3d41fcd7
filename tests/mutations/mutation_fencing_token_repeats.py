"""The counter of fencing tokens goes back when a lock's last claim ends."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.locks import records

NAME = "fencing_token_repeats"
HAZARD = "33: a new holder of a lock gets the token of its predecessor (L3)"
CAUGHT_BY = [
    "tests/process/test_process_locks.py::test_holder_paused_past_lease_gets_lock_lost",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    acquire = records.acquire

    def without_counting(locks, command, session):
        changed, result = acquire(locks, command, session)
        return replace(changed, last_token=locks.last_token), result

    monkeypatch.setattr(records, "acquire", without_counting)
