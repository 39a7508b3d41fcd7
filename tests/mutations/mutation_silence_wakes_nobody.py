"""An unresponsive node does not wake the quiescent groups that depend on it."""

import pytest

from paramserver.consensus.runtime.heartbeats import Heartbeats

NAME = "silence_wakes_nobody"
HAZARD = "12: a quiescent leader never detects that it has lost its quorum"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_heartbeats.py::test_silent_node_wakes_affected_groups",
    "tests/unit/consensus/runtime/test_heartbeats.py::test_silence_timer_starts_when_group_quiesces",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Heartbeats, "_check_silence", lambda self, pair, elapsed_ms, owed_ms: None)
