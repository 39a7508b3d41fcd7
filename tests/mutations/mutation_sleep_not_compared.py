"""Nodes never compare their sets of quiescent groups."""

import pytest

from paramserver.consensus.runtime import heartbeats

NAME = "sleep_not_compared"
HAZARD = "17: a quiescent leader never learns that a follower has woken up"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_heartbeats.py::test_a_group_that_is_awake_on_one_side_only_is_found_by_its_hash",
    "tests/unit/consensus/runtime/test_heartbeats.py::test_a_difference_is_asked_for_listed_and_named",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(heartbeats, "hash_of", lambda rows: 0)
    monkeypatch.setattr(heartbeats.QuiescentGroups, "without", lambda self, awake: (0, 0))
