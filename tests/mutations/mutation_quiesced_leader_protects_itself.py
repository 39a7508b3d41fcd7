"""A leader that wakes from quiescence assumes that it still leads, without confirmation from a quorum."""

import pytest

from paramserver.consensus.core.replica.quiescence import Quiescence

NAME = "quiesced_leader_protects_itself"
HAZARD = "17: a quiescent leader, whose timers were stopped, rejects vote requests"
CAUGHT_BY = [
    "tests/unit/consensus/core/test_core_quiescence.py::test_quiescent_leader_steps_down_for_candidate",
    "tests/unit/consensus/core/test_core_quiescence.py::test_woken_leader_rejects_votes_only_after_quorum_confirms_it",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Quiescence, "leadership_confirmed", lambda self: True)
