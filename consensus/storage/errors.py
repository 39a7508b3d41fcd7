"""Define the exceptions that storage raises.

StorageError
├── StorageFailed     A write or sync failed. The page cache cannot be trusted, so the process exits with code 74.
│   └── LogLost       The log once held data, but none of it is readable.
├── StorageFull       The disk is full. Nothing was lost, and the call can be retried.
├── SnapshotDamaged   A snapshot file fails verification.
├── UnknownFormat     A file has a newer or unknown format version.
├── LossRefused       An operator's request to accept data loss does not match the data directory.
│   └── NoSuchGroup   The data directory has no replica of the requested group.
└── IdentityMismatch  The data directory belongs to another cluster or node.
"""

from __future__ import annotations

EXIT_STORAGE_FAILED = 74
"""The process exit code after a failed write or fsync (EX_IOERR)."""


class StorageError(Exception):
    """The base class of all storage errors."""


class StorageFailed(StorageError):
    """A write or sync failed. Data written since the last successful sync may or may not be durable."""


class LogLost(StorageFailed):
    """The log once held data, but none of it is readable."""


class StorageFull(StorageError):
    """The disk is full. Nothing was lost, and the call can be retried."""


class SnapshotDamaged(StorageError):
    """A chunk or the manifest of a snapshot file fails verification."""


class UnknownFormat(StorageError):
    """A file has a format version that this build does not support."""


class IdentityMismatch(StorageError):
    """The data directory belongs to another cluster or node."""


class LossRefused(StorageError):
    """An operator's request to accept data loss does not match the data directory. Nothing was written."""


class NoSuchGroup(LossRefused):
    """The data directory has no replica of the requested group."""
