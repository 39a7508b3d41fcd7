"""A new leader assumes that all voters are alive, including voters that have never responded."""

import pytest

from paramserver.consensus.core.replica.reconfiguration import Reconfiguration

NAME = "fresh_leader_counts_the_dead"
HAZARD = "18: a new leader changes the membership before it knows which voters are reachable"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_membership.py::test_new_leader_treats_peer_as_unreachable_until_it_responds",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Reconfiguration, "_reachable", lambda self: {*self._replication.progress, self._state.me})
