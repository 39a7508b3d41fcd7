"""The interface of storage to its host, and the interface of the file system that storage uses.

Owns the values that both exchange. Invariants: a `Wal` has one caller at a time; `write` buffers nothing; when `sync`
returns, everything written is durable. Must not know: messages, elections, tensors, threads.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import field
from typing import Protocol

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import (
    Configuration,
    Entry,
    GroupId,
    HardState,
    Payload,
    ReplicaId,
    SnapshotMeta,
)


@dataclass(frozen=True, slots=True)
class Creation:
    """The record of a replica that group 0 ordered on this node: its id, and the configuration that it starts with.
    Replicas of the bootstrap have no such record."""

    replica: ReplicaId
    configuration: Configuration


@dataclass(frozen=True, slots=True, kw_only=True)
class GroupAppend:
    """What must become durable for one group, in this order: creation, snapshot record, hard state, entries, marks.

    `tombstone` (alone): the replica with that id was deleted here, and none with that id is ever created here again. If
    the group's log belongs to that replica, everything of the group but the tombstone is released. `forget` (alone):
    the newest snapshot can't be read, so snapshot and entries are dropped and the forgetful mark begins (W7
    forgetful-replicas). `clear_forgetful`: that mark ends."""

    group: GroupId
    create: Creation | None = None
    tombstone: ReplicaId = 0
    forget: bool = False
    clear_forgetful: bool = False
    install: SnapshotMeta | None = None
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Identity:
    """The owner of a log. `cluster` and uuids are 16 bytes. `peers`: the uuids of the other nodes, where known.
    `activated`: the node may have voted and acknowledged entries, so it must have a log."""

    cluster: bytes
    node: int
    node_uuid: bytes
    peers: dict[int, bytes] = field(default_factory=dict)
    activated: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveredGroup:
    """What the log holds of one group. `entries` are contiguous and follow the snapshot (or start at or below it).

    `forgetful`: durable entries or a snapshot's record are lost, now or before an earlier start, and were not replaced
    by a leader yet. The mark is durable. `entries` and `snapshot` are what is left, and `damage` tells people what was
    found and where. `hard_state_lost`: term and vote may be lost, too. No leader can restore a vote, so this replica
    must not run; it must be removed, and added again under a new id."""

    hard_state: HardState
    """`commit` is at most the last index that is left."""
    snapshot: SnapshotMeta | None
    entries: tuple[Entry, ...]
    damage: str = ""
    forgetful: bool = False
    hard_state_lost: bool = False
    create: Creation | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """`incarnation` is this start's number, durable. `discarded_tail_bytes` is the torn tail, if any."""

    incarnation: int
    groups: dict[GroupId, RecoveredGroup]
    damage: str = ""
    """Not empty if records were lost, now or before an earlier start, of which not even the group is known, and no
    later table lists all groups. `groups` tells what that means for each group in it. But a bootstrap replica that is
    not in `groups` may have voted here, too, so it must not run."""
    discarded_tail_bytes: int = 0
    tombstones: tuple[tuple[GroupId, ReplicaId], ...] = ()
    warnings: tuple[str, ...] = ()
    """Damage that cost nothing, because no live record was hit."""


class LogStore(Protocol):
    """`paramserver.consensus.storage.wal.wal.Wal` by shape. Opened by `Wal.open(filesystem, directory, identity,
    options) -> (Wal, Recovery)`, which has already made everything it recovered durable again."""

    @property
    def full(self) -> bool:
        """There is no space for another segment; `prepare` looks for some again. May be read from any thread, like
        `exhausted`."""

    @property
    def exhausted(self) -> bool:
        """The disk is full, and the space that is left in the log is kept for entries that were appended before."""

    @property
    def unprepared(self) -> bool:
        """Whether `prepare` has something to do. May be read from any thread."""

    def write(self, appends: Sequence[GroupAppend]) -> None:
        """Write all appends as one batch, with one gathered write of at most `flush_bytes_max` (8 MiB) unless one entry
        is larger. Begins new segments as needed. Raises `StorageFull` if there is no space: the caller must pass the
        same append objects again later, in each group's order. Raises `StorageFailed` otherwise. On a full disk appends
        without commands go into a reserve."""

    def sync(self) -> None:
        """Make all written batches durable. Raises `StorageFailed`: the process must end (bug: sync_retried)."""

    def release(self, group: GroupId, below_index: int) -> None:
        """Entries of the group below that index are covered by a durable snapshot record."""

    def prepare(self) -> None:
        """Make a spare segment ready, which takes tens of ms because it is filled with zeros; returns at once when
        there is one. Only this method and `load` may be called from other threads, at any time."""

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        """The same entries with all payloads: those that are only in the log are read, and checked against their CRC.
        None when an entry is not in the log any more, because it was superseded or released, or its replica was
        deleted. May be called from any thread. Raises `StorageFailed`: the log is damaged, and the process must end."""

    def idle(self) -> None:
        """Nothing was appended for 100 ms: write an empty batch, which records that the last real one is durable.
        Damage to that one is then not taken for a torn tail."""

    def close(self) -> None: ...


class SnapshotFileWriter(Protocol):
    def write(self, chunk: Payload) -> None: ...

    def commit(self) -> SnapshotMeta:
        """fsync, rename, fsync of the folder; returns the meta with `size_bytes`."""

    def abort(self) -> None: ...


class SnapshotFileReceiver(SnapshotFileWriter, Protocol):
    """A `SnapshotFileWriter` for a snapshot that another node sends. Receiving it may go on after a restart."""

    @property
    def held_bytes(self) -> int:
        """Bytes of content that are there already, also from before a restart, and were checked."""

    def leave(self) -> None:
        """Close the file, and keep what is in it."""


class SnapshotStore(Protocol):
    """Snapshot files of all groups of a node: temp file, CRC per chunk, manifest, fsync, rename, fsync of folder."""

    def create(self, group: GroupId, meta: SnapshotMeta) -> SnapshotFileWriter: ...

    def receive(self, group: GroupId, meta: SnapshotMeta) -> SnapshotFileReceiver:
        """Like `create`, but continues with what was received of the snapshot before. Files are kept over restarts."""

    def sweep(self, group: GroupId, keep_snapshot_id: str) -> None:
        """Remove half-received files, except that of this snapshot; empty: remove all."""

    def read(self, group: GroupId, snapshot_id: str, offset: int = 0) -> Iterator[memoryview]:
        """The content from `offset` on, in chunks of at most 1 MiB, each checked. Raises `SnapshotDamaged`."""

    def delete_older(self, group: GroupId, keep_snapshot_id: str) -> None: ...

    def distrust(self, group: GroupId, reason: str) -> None:
        """Write a durable mark that this node's snapshots of the group may hold a wrong state."""

    def distrusted(self, group: GroupId) -> str:
        """The reason in that mark; empty when there is none."""

    def trust(self, group: GroupId) -> None:
        """Remove that mark: the newest snapshot holds a right state, and its record is durable."""

    def delete_all(self, group: GroupId) -> None:
        """The group's replica was deleted: remove all its snapshots, half-written ones too."""


class File(Protocol):
    """An open file. All offsets and sizes in bytes."""

    def pwrite(self, buffers: Sequence[Payload], offset: int) -> None:
        """Write all buffers one after the other. Raises `OSError` if not everything was written."""

    def pread(self, length: int, offset: int) -> bytes: ...

    def size(self) -> int: ...

    def preallocate(self, length: int) -> None:
        """Allocate and fill with zeros up to `length`."""

    def datasync(self) -> None: ...

    def close(self) -> None: ...


class FileSystem(Protocol):
    """The only way storage touches a disk: `storage/filesystem.py`, or a simulated one."""

    def open(self, path: str, *, create: bool = False) -> File: ...

    def exists(self, path: str) -> bool: ...

    def listdir(self, path: str) -> list[str]: ...

    def mkdir(self, path: str) -> None:
        """Create with parents; fine when it exists."""

    def rename(self, source: str, target: str) -> None: ...

    def unlink(self, path: str) -> None: ...

    def sync_directory(self, path: str) -> None: ...

    def boot_id(self) -> str:
        """Identifies this run of the machine. While it is the same, everything that was written is at least in the page
        cache. "unknown": it can't be read."""
