"""The log reports its writes as durable without syncing the file."""

import pytest

from paramserver.consensus.storage.wal.wal import Wal

NAME = "log_not_synced"
HAZARD = "8: a power loss on all servers loses acknowledged updates (W8)"
CAUGHT_BY = [
    "tests/unit/consensus/storage/test_crash_points.py::test_synced_writes_survive_power_cut_at_every_call",
    "tests/simulation/test_simulation_lagging_faults.py::test_fault_04_cluster_power_cut_replays_log_from_disk",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Wal, "_datasync", lambda self: None)
