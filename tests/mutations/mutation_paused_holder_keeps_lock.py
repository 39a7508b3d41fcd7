"""A lock holder ignores its local lease deadline, even after a pause."""

import pytest

from paramserver.worker.cluster import locks

NAME = "paused_holder_keeps_lock"
HAZARD = "33: a paused holder still believes that it has the lock (L2)"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_lock_claim.py::test_a_few_slow_renewals_only_delay_the_lock",
    "tests/process/test_process_locks.py::test_holder_paused_past_lease_gets_lock_lost",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "TRUSTED", 1000.0)
