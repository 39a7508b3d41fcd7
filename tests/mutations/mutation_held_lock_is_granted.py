"""A new claim replaces a lock's queue instead of joining it."""

from dataclasses import replace

import pytest

from paramserver.server.catalogue.locks import records

NAME = "held_lock_is_granted"
HAZARD = "33: a lock has two holders (L1)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_locks.py::test_locks_exclude_and_barriers_wait_under_faults",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    acquire = records.acquire

    def as_if_free(locks, command, session):
        return acquire(replace(locks, queues={**locks.queues, command.name: ()}), command, session)

    monkeypatch.setattr(records, "acquire", as_if_free)
