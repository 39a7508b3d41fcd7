"""The process continues after a failed log write, so the next entry replaces the lost entry."""

import contextlib
from dataclasses import replace
from types import SimpleNamespace

import pytest

from paramserver.consensus.storage.wal.wal import Wal

NAME = "failed_write_goes_on"
HAZARD = "6: the leader's own append fails and its index is used again in the same term"
CAUGHT_BY = ["tests/unit/consensus/storage/test_crash_points.py::test_synced_writes_survive_io_error_at_every_call"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    put = Wal._put

    def forgive_writes(self: Wal, active, batches, buffers) -> None:
        prepared = active.prepared

        def pwrite(buffers, offset: int) -> None:
            with contextlib.suppress(OSError):
                prepared.file.pwrite(buffers, offset)

        active.prepared = replace(prepared, file=SimpleNamespace(pwrite=pwrite))
        try:
            put(self, active, batches, buffers)
        finally:
            active.prepared = prepared

    monkeypatch.setattr(Wal, "_put", forgive_writes)
