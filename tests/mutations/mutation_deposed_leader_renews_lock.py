"""A leader renews a lock's lease without confirming that it still leads."""

import copy

import pytest

from paramserver.server.catalogue.locks.leases import LockLeases

NAME = "deposed_leader_renews_lock"
HAZARD = "33: a lock has two holders (L1)"
CAUGHT_BY = ["tests/unit/server/catalogue/test_catalogue_locks.py::test_a_leader_without_a_quorum_renews_nothing"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    renew = LockLeases.renew

    class Unconfirmed:
        def __init__(self, leader):
            self.leader = leader

        def __getattr__(self, name):
            return getattr(self.leader, name)

        async def confirmed(self):
            pass

    def unconfirmed(self, *arguments, **keywords):
        leases = copy.copy(self)
        leases._leader = Unconfirmed(self._leader)
        return renew(leases, *arguments, **keywords)

    monkeypatch.setattr(LockLeases, "renew", unconfirmed)
