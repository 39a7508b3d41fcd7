"""A new lock claim is queued ahead of all other waiters."""

from dataclasses import replace
from typing import Any

import pytest

from paramserver.server.catalogue.locks import records

NAME = "lock_waiter_jumps_queue"
HAZARD = "33: a later waiter is served first, so the token falls (L1, L3)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_locks.py::test_waiters_are_served_in_order_and_a_retry_queues_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def acquire(locks: records.Locks, command: records.AcquireLock, session: Any) -> Any:
        locks, response = original(locks, command, session)
        first, *others = locks.queues[command.name]
        return replace(locks, queues={**locks.queues, command.name: (first, *others[-1:], *others[:-1])}), response

    original = records.acquire
    monkeypatch.setattr(records, "acquire", acquire)
