"""Nodes never compare their sets of quiescent groups."""

import pytest

from paramserver.consensus.runtime import heartbeats

NAME = "sleep_not_compared"
HAZARD = "17: a quiescent leader never learns that a follower has woken up"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_heartbeats.py::test_hash_mismatch_wakes_leader_of_active_follower",
    "tests/unit/consensus/runtime/test_heartbeats.py::test_hash_mismatch_wakes_only_differing_groups",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeats, "hash_of", lambda rows: 0)
    monkeypatch.setattr(heartbeats.QuiescentGroups, "without", lambda self, awake: (0, 0))
