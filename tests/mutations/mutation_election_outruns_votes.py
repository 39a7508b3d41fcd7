"""An election does not wait for its votes to be written."""

import pytest

from paramserver.consensus.core.replica import election

NAME = "election_outruns_votes"
HAZARD = "58: each election ends before its votes are stored"
CAUGHT_BY = [
    "tests/simulation/test_simulation_saturation.py::test_majority_with_slow_votes_elects_a_leader[raft]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election.Election, "_awaits_disk", lambda self: False)
    monkeypatch.setattr(election, "BACK_OFF_MAX", 0)
