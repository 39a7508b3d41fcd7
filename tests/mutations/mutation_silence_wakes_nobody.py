"""An unresponsive node does not wake the quiescent groups that depend on it."""

import pytest

from paramserver.consensus.runtime.heartbeats import Heartbeats

NAME = "silence_wakes_nobody"
HAZARD = "12: a quiescent leader never detects that it has lost its quorum"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_heartbeats.py::test_a_silent_node_wakes_the_groups_it_concerns",
    "tests/unit/consensus/runtime/test_heartbeats.py::test_silence_is_measured_only_while_something_sleeps",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Heartbeats, "_check_silence", lambda self, pair, elapsed_ms, owed_ms: None)
