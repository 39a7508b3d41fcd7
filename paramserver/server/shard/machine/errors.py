"""Defines the errors of a data group's state machine.

    ShardError
    ├── MalformedCommand       a log entry cannot be decoded; it is rejected, and later entries are still applied
    ├── NoRoom                 the new keys of an update do not fit into a table; the update is rejected
    └── ShardSnapshotCorrupt   a snapshot cannot be decoded, or its blocks do not match their digests

Errors for clients are `common.errors.Refusal`. A broken invariant raises `consensus.core.errors.InvariantViolated`.
"""

from __future__ import annotations

from paramserver.consensus.storage import errors as storage


class ShardError(Exception):
    """The base class of the state machine's errors."""


class MalformedCommand(ShardError):
    """The bytes are not a valid command, or they use a newer format."""


class NoRoom(ShardError):
    """A table has no room for the new keys of an update. `table` is its position, and `rows` a limit that suffices."""

    def __init__(self, table: int, rows: int) -> None:
        super().__init__(table, rows)
        self.table, self.rows = table, rows


class ShardSnapshotCorrupt(ShardError, storage.SnapshotDamaged):
    """A snapshot is corrupt, so the state was not replaced. Another replica's snapshot may be intact.

    The runtime catches this error as `SnapshotDamaged`. It reports that the group cannot run on this node, and the
    node's other groups continue.
    """
