"""A leader that wakes from quiescence assumes that it still leads, without confirmation from a quorum."""

import pytest

from paramserver.consensus.core.replica.quiescence import Quiescence

NAME = "quiesced_leader_protects_itself"
HAZARD = "17: a quiescent leader, whose timers were stopped, rejects vote requests"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quiescence.py::test_quiesced_leader_gives_way_to_a_candidate",
    "tests/unit/consensus/core/test_core_quiescence.py::test_quiesced_leader_asked_for_a_vote_protects_itself_only_once_confirmed",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Quiescence, "leadership_confirmed", lambda self: True)
