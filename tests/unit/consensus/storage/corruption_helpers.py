"""Helpers that locate the log segment that a test will corrupt."""

from paramserver.consensus.storage.wal.wal import Wal


def active_path(wal: Wal) -> str:
    assert wal._active is not None
    return f"/data/wal/{wal._active.prepared.number:016x}.wal"


def number_of(path: str) -> int:
    """Return the segment number in a segment file's path."""
    return int(path.removesuffix(".wal").rpartition("/")[2], 16)
