"""A replica that lost its log and term clears its forgetful mark without a rejoin response from a leader."""

import pytest

from paramserver.consensus.core.replica.rejoin import Rejoin

NAME = "mark_ends_unasked"
HAZARD = "23: a wiped replica counts toward quorums before it learns which entries it needs"
CAUGHT_BY = ["tests/unit/consensus/core/test_core_rejoin.py::test_empty_replica_stays_forgetful_without_leader"]


def due(self: Rejoin) -> bool:
    state = self._state
    if not state.forgetful or self._clearing or self._term != state.term:
        return False
    return self._durability.synced() and self._follower.durable_match() >= self._last_index


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Rejoin, "due", due)
