import pytest

from paramserver.consensus.core.replica.rejoin import Rejoin

NAME = "mark_ends_without_refill"
HAZARD = "23: a replica that lost entries counts toward quorums before it is resynchronized (W7 forgetful-replicas)"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_rejoin.py::test_replica_rejoins_once_leaders_last_index_is_durable",
]


def as_soon_as_it_hears(self: Rejoin) -> bool:
    return self._state.forgetful and not self._clearing and self._state.leader != 0


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Rejoin, "due", as_soon_as_it_hears)
