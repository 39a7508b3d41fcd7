"""A new leader expects responses within one election timeout, although its votes took longer."""

import pytest

from paramserver.consensus.core.replica import election

NAME = "winner_steps_down_unheard"
HAZARD = "58: a distant replica wins each election and steps down before any response arrives"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_election.py::test_leader_waits_longer_only_for_its_first_responses",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election.Election, "round_trip_ms", lambda self: 0)
