"""A new leader treats inherited leases as if they were last renewed at time 0."""

import pytest

from paramserver.server.catalogue.locks.leases import LockLeases

NAME = "lock_lease_not_restarted"
HAZARD = "33: a new leader ends a lease that its predecessor renewed (L2)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_locks.py::test_a_lease_ends_unless_renewed_and_restarts_with_a_new_leader",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def deposed(self: LockLeases) -> None:
        original(self)
        self._renewed_ms = {claim.token: 0 for claim in self._state().claims()}

    original = LockLeases.deposed
    monkeypatch.setattr(LockLeases, "deposed", deposed)
