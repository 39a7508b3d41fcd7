"""The runtime does not monitor disk latency."""

import pytest

from paramserver.consensus.runtime.disk import WatchedWriter

NAME = "stalled_disk_not_noticed"
HAZARD = "16: the host never reports a stalled disk to the core"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_members.py::test_leader_with_stalled_disk_is_replaced",
    "tests/unit/consensus/runtime/test_storage_stall.py::test_core_sees_start_and_end_of_blocked_sync",
    "tests/simulation/test_simulation_stall.py::test_leader_with_stalled_disk_is_notified_and_replaced",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WatchedWriter, "tick", lambda self, elapsed_ms, *, outrun: False)
