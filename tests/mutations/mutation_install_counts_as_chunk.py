"""The sender applies the chunk timeout to the snapshot installation, and restarts the transfer forever."""

import pytest

from paramserver.consensus.runtime.snapshots.sender import SnapshotSender

NAME = "install_counts_as_chunk"
HAZARD = "25: the acknowledgement times out because installing took longer than the chunk timeout"
CAUGHT_BY = ["tests/unit/consensus/runtime/test_runtime_snapshots.py::test_slow_installation_does_not_restart_transfer"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        SnapshotSender, "_patience_ms", lambda self, transfer: self._services.options.transfer_timeout_ms
    )
