"""Define the interfaces of storage, and the values that pass through them.

The runtime calls `LogStore` for the write-ahead log and `SnapshotStore` for snapshot files. Storage in turn reaches the
disk only through `FileSystem`, so that tests can substitute a simulated disk.

The log has one caller at a time, except where a method states otherwise. `write` does not buffer data in the process.
When `sync` returns, everything written so far is durable.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import field, replace
from operator import attrgetter
from typing import Protocol

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import (
    Configuration,
    Entry,
    EntryKind,
    GroupId,
    HardState,
    Payload,
    ReplicaId,
    SnapshotMeta,
)
from paramserver.consensus.storage.space import LogSpace

_kind, _payload = attrgetter("kind"), attrgetter("payload")


@dataclass(frozen=True, slots=True)
class Creation:
    """The ID and initial configuration of a replica that the metadata group (group 0) assigned to this node.

    Replicas that were created with the cluster have no such record.
    """

    replica: ReplicaId
    configuration: Configuration


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupAppend:
    """The changes to one group that must become durable.

    They are written in this order: `create`, `install`, `hard_state`, `entries`, `clear_forgetful`. An append that sets
    `tombstone` or `forget` must set nothing else.

    Attributes:
        create: Records a new replica.
        tombstone: The ID of a replica that was deleted and may never be created here again. If the group's log belongs
            to that replica, the log is discarded and only the tombstone remains.
        forget: Discards the snapshot and all entries, because the newest snapshot is unreadable. It also marks the
            replica as forgetful, meaning that it may have lost acknowledged entries (W7 forgetful-replicas).
        clear_forgetful: Removes the forgetful mark.
        install: Records a snapshot whose file is already durable.
        urgent: Allows the commands to use the space that is reserved for a full disk.
        overtakes: The append only records a snapshot of durable entries, so it depends on no pending append.
        replaces_log: The append discards all of the group's entries, because it records a snapshot from the leader or
            deletes the replica. It must have no entries of its own. See `without_replaced_entries`.
    """

    group: GroupId
    create: Creation | None = None
    tombstone: ReplicaId = 0
    forget: bool = False
    clear_forgetful: bool = False
    install: SnapshotMeta | None = None
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    urgent: bool = False
    overtakes: bool = False
    replaces_log: bool = False

    @property
    def fits_reserve(self) -> bool:
        """Whether this append may use the space that is reserved for a full disk."""
        return self.urgent or EntryKind.NORMAL not in map(_kind, self.entries)

    @property
    def payload_bytes(self) -> int:
        """The total size of the entries' payloads."""
        return sum(map(len, map(_payload, self.entries)))


def without_replaced_entries(appends: Sequence[GroupAppend]) -> list[GroupAppend]:
    """Return the appends of one write, without the entries that a later one of them discards (W5 disk-reserve).

    On a full disk, such entries would wait forever for the space that only their replacement frees. They were never
    acknowledged, so a crash in the middle of the write loses nothing.
    """
    needed, replaced = [], set[GroupId]()
    for append in reversed(appends):
        needed.append(replace(append, entries=()) if append.group in replaced else append)
        if append.replaces_log:
            replaced.add(append.group)
    return needed[::-1]


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The node that owns a log.

    `cluster` and all UUIDs are 16 bytes long. `peers` holds the known UUIDs of other nodes. `activated` means that the
    node may have voted or acknowledged entries, so its log must exist.
    """

    cluster: bytes
    node: int
    node_uuid: bytes
    peers: dict[int, bytes] = field(default_factory=dict)
    activated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredGroup:
    """The state of one group, as read from the log at startup.

    Attributes:
        entries: Contiguous entries. There is no gap between the snapshot and the first entry, but they may overlap.
        damage: A description for operators of what was lost and where.
        forgetful: Durable entries or a snapshot record were lost, and no leader has replaced them yet. The loss may
            have been found by an earlier start, because the mark is durable. `entries` and `snapshot` hold what
            remains.
        hard_state_lost: The term and vote may also be lost. A leader cannot restore a vote, so this replica must not
            run. It must be removed from the group and added again under a new ID.
    """

    hard_state: HardState
    """The term, vote and commit index. The commit index never exceeds the last remaining index."""
    snapshot: SnapshotMeta | None
    entries: tuple[Entry, ...]
    damage: str = ""
    forgetful: bool = False
    hard_state_lost: bool = False
    create: Creation | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """The result of reading the log at startup.

    `incarnation` counts the node's starts, including this one, and is already durable. `discarded_tail_bytes` is the
    size of the incomplete write, if any, that was discarded from the end of the log.
    """

    incarnation: int
    groups: dict[GroupId, RecoveredGroup]
    damage: str = ""
    """A description of lost records whose groups are unknown, or an empty string.

    The loss may have been found by an earlier start. Each log segment begins with a table of all groups' state. If such
    a table is intact and was written after the lost records, the loss is not reported here.

    `groups` shows how the loss affects each known group. If `damage` is set, a replica that is missing from `groups`
    must not run, because the lost records may have held its vote. This applies even to a replica that was created with
    the cluster.
    """
    discarded_tail_bytes: int = 0
    tombstones: tuple[tuple[GroupId, ReplicaId], ...] = ()
    warnings: tuple[str, ...] = ()
    """The locations of corrupt write batches. Such a batch is harmless if it held no record that is still needed."""


class LogStore(Protocol):
    """The write-ahead log, implemented by `paramserver.consensus.storage.wal.wal.Wal`.

    `Wal.open(filesystem, directory, identity, options)` returns the log and a `Recovery`. Everything in that `Recovery`
    is durable by then.
    """

    space: LogSpace

    @property
    def full(self) -> bool:
        """Whether the disk has no space for another segment file. Any thread may read this.

        `prepare` checks for space again.
        """

    @property
    def exhausted(self) -> bool:
        """Whether the disk is full and the log's remaining space is needed for entries that were already accepted.

        Any thread may read this.
        """

    @property
    def unprepared(self) -> bool:
        """Whether `prepare` has work to do. Any thread may read this."""

    def write(self, appends: Sequence[GroupAppend]) -> None:
        """Write the appends to the log, starting new segments as needed. They are durable only after `sync`.

        The appends share one vectored write per segment. They form one batch, unless they exceed `flush_bytes_max`
        (8 MiB by default) or an entry of at least 1 MiB starts a new batch. An entry is never split. On a full disk,
        appends that contain no commands can still use reserved space. Entries that a later append discards are not
        written (`without_replaced_entries`).

        Raises:
            StorageFull: There is no space. The caller must pass the same append objects again later, keeping their
                order within each group.
            StorageFailed: The write failed for another reason.
        """

    def sync(self) -> None:
        """Make all written batches durable.

        If this raises `StorageFailed`, the process must exit instead of retrying (bug: sync_retried).
        """

    def release(self, group: GroupId, below_index: int) -> None:
        """Allow the log to discard the group's entries below that index. A durable snapshot record must cover them."""

    def prepare(self) -> None:
        """Create a spare segment file, unless one is ready.

        This can take tens of milliseconds, if the file is filled with zeros. `prepare` and `load` are the only
        methods that other threads may call, and they may do so at any time.
        """

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        """Return the entries with their payloads, reading those that are only on disk and verifying their CRCs.

        Returns None if an entry is no longer in the log, because it was overwritten or released or its replica was
        deleted. Any thread may call this. Raises `StorageFailed` if the log is corrupt, in which case the process must
        exit.
        """

    def idle(self) -> None:
        """Write an empty batch, which records that the preceding batch is durable.

        Call this after 100 ms without appends. Recovery knows that a batch was durable only if a later batch records
        that fact. Without the empty batch, recovery would mistake corruption in the last batch for an incomplete write,
        and would discard that batch.
        """

    def close(self) -> None: ...


class SnapshotFileWriter(Protocol):
    def write(self, chunk: Payload) -> None: ...

    def commit(self) -> SnapshotMeta:
        """Sync the file, rename it, and sync its directory. Return the metadata with `size_bytes` filled in."""

    def abort(self) -> None: ...


class SnapshotFileReceiver(SnapshotFileWriter, Protocol):
    """A `SnapshotFileWriter` for a snapshot from another node. The transfer can resume after a restart."""

    @property
    def held_bytes(self) -> int:
        """The number of content bytes received and verified so far, including those from before a restart."""

    def leave(self) -> None:
        """Close the file without deleting it, so that the transfer can resume later."""


class SnapshotStore(Protocol):
    """The snapshot files of all groups of a node. Each file is checksummed and is created atomically."""

    def create(self, group: GroupId, meta: SnapshotMeta) -> SnapshotFileWriter: ...

    def receive(self, group: GroupId, meta: SnapshotMeta) -> SnapshotFileReceiver:
        """Like `create`, but keep any data that was already received for this snapshot, even across a restart."""

    def sweep(self, group: GroupId, keep_snapshot_id: str) -> None:
        """Delete the group's partially received files, except the one for `keep_snapshot_id` (which may be empty)."""

    def read(self, group: GroupId, snapshot_id: str, offset: int = 0) -> Iterator[memoryview]:
        """Yield the content from `offset` onwards, in verified chunks of at most 1 MiB. Raises `SnapshotDamaged`."""

    def available_bytes(self) -> int:
        """Return the free space of the volume plus the size of all snapshot files."""

    def file_bytes(self) -> int:
        """Return the size of all snapshot files."""

    def volume_bytes(self) -> int:
        """Return the size of the whole volume, or 0 if it is unknown."""

    def allocatable_bytes(self, wanted_bytes: int, precision_bytes: int) -> int | None:
        """Try to allocate `wanted_bytes`, and return how much of that fits, or None if the trial is impossible."""

    def delete_older(self, group: GroupId, keep_snapshot_id: str, in_use: Collection[str] = ()) -> None: ...

    def delete_unrecorded(self, group: GroupId, recorded_snapshot_id: str) -> None:
        """Delete the group's other complete snapshots. Call this only before an intact replica starts."""

    def distrust(self, group: GroupId, reason: str) -> None:
        """Durably mark the group's snapshots on this node as distrusted, because their state may be incorrect."""

    def distrusted(self, group: GroupId) -> str:
        """Return the reason that was passed to `distrust`, or an empty string if the group is not marked."""

    def trust(self, group: GroupId) -> None:
        """Remove the mark set by `distrust`. Call this only after a correct snapshot is durably recorded in the log."""

    def delete_all(self, group: GroupId) -> None:
        """Delete all snapshots of a deleted replica, including partially written ones."""


class File(Protocol):
    """An open file. All offsets and sizes are in bytes."""

    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        """Write the buffers consecutively at `offset`. Raises `OSError` if not everything was written."""

    def pread(self, length: int, offset: int) -> bytes: ...

    def size(self) -> int: ...

    def preallocate(self, length: int, *, fill: bool = True) -> None:
        """Allocate the first `length` bytes of a new file, which then read as zeros.

        With `fill`, the zeros are also written, which makes later syncs faster.
        """

    def datasync(self) -> None: ...

    def close(self) -> None: ...


class FileSystem(Protocol):
    """The file operations that storage uses. See `filesystem.py` for Linux and `memory.py` for the simulation."""

    def open(self, path: str, *, create: bool = False) -> File: ...

    def exists(self, path: str) -> bool: ...

    def listdir(self, path: str) -> list[str]: ...

    def mkdir(self, path: str) -> None:
        """Create the directory and its parents. An existing directory is not an error."""

    def rename(self, source: str, target: str) -> None: ...

    def unlink(self, path: str) -> None: ...

    def sync_directory(self, path: str) -> None: ...

    def free_bytes(self, path: str) -> int:
        """Return the space that this process may still use on the directory's volume."""

    def total_bytes(self, path: str) -> int:
        """Return the size of the volume that holds `path`, or 0 if it is unknown."""

    def tree_bytes(self, path: str) -> int:
        """Return the total size of the files below the directory, skipping those that cannot be examined."""

    def boot_id(self) -> str:
        """Return an ID that changes whenever the machine reboots, or "unknown" if it cannot be read.

        As long as the ID is unchanged, all written data is on disk or in the page cache.
        """
