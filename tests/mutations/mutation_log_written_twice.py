"""Every new segment is filled with zeros."""

import pytest

from paramserver.consensus.storage.wal.segments import SegmentPool

NAME = "log_written_twice"
HAZARD = "59: a busy log is written twice"
CAUGHT_BY = [
    "tests/simulation/test_simulation_saturation.py::test_busy_log_is_written_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SegmentPool, "fills", property(lambda self: True, lambda self, fills: None), raising=False)
