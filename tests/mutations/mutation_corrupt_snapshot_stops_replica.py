"""A replica whose snapshot is corrupt stops instead of asking its leader for the state."""

import pytest

from paramserver.consensus.runtime.group.startup import ReplicaStartup

NAME = "corrupt_snapshot_stops_replica"
HAZARD = "23: a corrupt snapshot is detected but not repaired (W7)"
CAUGHT_BY = [
    "tests/unit/consensus/runtime/test_runtime_corruption.py::test_replica_with_corrupt_snapshot_is_resynchronized",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaStartup, "_forget", lambda self, left: self._on_cannot_run(left.damage))
