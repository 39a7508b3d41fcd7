"""The runtime does not monitor disk latency."""

import pytest

from paramserver.consensus.runtime.disk import WatchedWriter

NAME = "stalled_disk_not_noticed"
HAZARD = "16: the host never reports a stalled disk to the core"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_members.py::test_a_leader_whose_disk_stands_still_hands_over",
    "tests/unit/consensus/runtime/test_storage_stall.py::test_a_sync_that_hangs_in_the_thread_reaches_the_core_and_its_end_does_too",
    "tests/simulation/test_simulation_stall.py::test_a_leader_on_a_slow_disk_is_told_hands_over_and_is_told_again",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WatchedWriter, "tick", lambda self, elapsed_ms, *, stall_ms: False)
