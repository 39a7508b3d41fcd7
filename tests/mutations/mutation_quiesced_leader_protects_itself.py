"""A leader that slept is as sure of itself as before."""

import pytest

from paramserver.consensus.core.replica.quiescence import Quiescence

NAME = "quiesced_leader_protects_itself"
HAZARD = "17: a quiesced leader, whose clock stood still, refuses votes"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quiescence.py::test_quiesced_leader_gives_way_to_a_candidate",
    "tests/unit/consensus/core/test_core_quiescence.py::test_quiesced_leader_asked_for_a_vote_protects_itself_only_once_confirmed",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Quiescence, "leadership_confirmed", lambda self: True)
