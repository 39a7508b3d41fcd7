"""The leader renews a lock claim after it has proposed the claim's expiry."""

from typing import Any

import pytest

from paramserver.server.catalogue.locks.leases import LockLeases

NAME = "ending_lock_renewed"
HAZARD = "33: a lease is renewed while its expiry is being committed (L2)"
CAUGHT_BY = [
    "tests/unit/server/catalogue/test_catalogue_locks.py::test_claim_cannot_be_renewed_once_its_expiry_is_proposed"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def renew(self: LockLeases, *arguments: Any) -> Any:
        self._ending.clear()
        return await original(self, *arguments)

    original = LockLeases.renew
    monkeypatch.setattr(LockLeases, "renew", renew)
