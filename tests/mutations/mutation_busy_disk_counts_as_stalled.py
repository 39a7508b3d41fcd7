"""The time limit for a write ignores how much the disk is writing."""

import pytest

from paramserver.consensus.runtime.disk import WatchedWriter

NAME = "busy_disk_counts_as_stalled"
HAZARD = "58: healthy disks cause elections"
CAUGHT_BY = [
    "tests/simulation/test_simulation_saturation.py::test_busy_disks_cause_no_elections[raft]",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(WatchedWriter, "_limit_ms", lambda self: self._options.storage_stall_ms)
