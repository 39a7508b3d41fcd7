"""A snapshot's index is recorded at request time, but its state is captured later on another thread."""

import pytest

from paramserver.consensus.runtime.machine import MachineHost
from paramserver.consensus.runtime.snapshots.writer import SnapshotWriter

NAME = "snapshot_index_apart"
HAZARD = "9: a snapshot's index and state are captured at different times"
CAUGHT_BY = ["tests/unit/consensus/runtime/test_runtime_snapshots.py::test_snapshot_index_matches_captured_state"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    noted: dict[int, tuple[int, int]] = {}
    real_begin = SnapshotWriter._begin
    real_position = MachineHost.position

    def begin(self: SnapshotWriter) -> bool:
        status = self._core.status()
        noted[id(self._machine)] = (status.applied_index, status.term)
        return real_begin(self)

    def position(self: MachineHost) -> tuple[int, int]:
        return noted.get(id(self), real_position(self))

    monkeypatch.setattr(SnapshotWriter, "_begin", begin)
    monkeypatch.setattr(MachineHost, "position", position)
