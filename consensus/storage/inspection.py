"""Describe the contents of a data directory and verify its checksums, without starting a server.

The operator's offline tools display the values returned here. This module never writes, moves or deletes a file. It
reads the log with the same code as a server start, so it reports what the server would find.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import EntryKind, GroupId, SnapshotMeta
from paramserver.consensus.storage.errors import SnapshotDamaged, StorageError, StorageFailed, UnknownFormat
from paramserver.consensus.storage.interface import FileSystem, Identity
from paramserver.consensus.storage.snapshots import HALF_WRITTEN, SUFFIX, SnapshotFiles
from paramserver.consensus.storage.wal.batches import BadBatch, find_batch, read_batch
from paramserver.consensus.storage.wal.records import Header, Kind
from paramserver.consensus.storage.wal.recovery import Recovered, read_log
from paramserver.consensus.storage.wal.segments import file_size, is_segment, segment_path
from paramserver.consensus.storage.wal.tables import Mark, SegmentRow, decode_hard_state, decode_head, decode_meta

_GROUP_FOLDER = re.compile(r"group-(\d{1,10})")


@dataclass(frozen=True, slots=True)
class ProblemLocation:
    """A problem and its location. `offset` is in bytes, or -1 if the problem concerns the whole file."""

    path: str
    offset: int
    problem: str


@dataclass(frozen=True, slots=True)
class SegmentInfo:
    """A description of one log file. `part` is "newest" or "older" for a segment in use, and otherwise "spare"."""

    number: int
    path: str
    part: str
    size_bytes: int
    end: int = 0
    first_batch: int = 0
    last_batch: int = 0
    durable_batch: int = 0


@dataclass(frozen=True, slots=True)
class GroupInfo:
    """A description of one group's state in the log.

    The log holds the entries from `first_index` to `last_index` inclusive. It holds none if `last_index` is below
    `first_index`. `replica` is 0 for a replica that was created with the cluster.
    """

    group: GroupId
    replica: int
    term: int
    vote: int
    commit: int
    snapshot_index: int
    snapshot_term: int
    snapshot_id: str
    first_index: int
    last_index: int
    entry_bytes: int
    forgetful: bool
    hard_state_lost: bool
    damage: str


@dataclass(frozen=True, slots=True)
class LogInfo:
    cluster: str
    node: int
    node_uuid: str
    incarnation: int
    segments: tuple[SegmentInfo, ...]
    groups: tuple[GroupInfo, ...]
    tombstones: tuple[tuple[GroupId, int], ...]
    discarded_tail_bytes: int
    damage: tuple[str, ...]
    """The corruption that a server start would find now. It is empty if all durable data is readable."""
    notes: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class RecordInfo:
    segment: int
    offset: int
    batch: int
    kind: str
    group: GroupId
    term: int
    index: int
    length: int
    detail: str


@dataclass(frozen=True, slots=True)
class SnapshotInfo:
    """A description of one snapshot file.

    `state` is one of these values:

    * "current": The log refers to this snapshot.
    * "older": The current snapshot supersedes it.
    * "unrecorded": It is newer than any snapshot that the log refers to.
    * "half-written": It is a temporary file.
    * "missing" or "damaged": It is unusable, and `problem` gives the details.
    """

    group: GroupId
    path: str
    state: str
    index: int = 0
    term: int = 0
    size_bytes: int = 0
    problem: str = ""


def inspect_log(filesystem: FileSystem, directory: str, identity: Identity | None = None) -> LogInfo:
    """Describe the log, reading it in the same way as a starting server with that identity.

    Raises `UnknownFormat`, `StorageFailed` or `LogLost`. Raises `IdentityMismatch` if a segment belongs to another
    node.
    """
    found = read_log(filesystem, directory, identity)
    head = found.head
    damage = list(found.warnings)
    if found.damage and not found.damage_known:
        damage.append(found.damage)
    damage += [group.damage for group in found.groups.values() if group.hit]
    notes = [group.damage for group in found.groups.values() if group.damage and not group.hit]
    if found.damage and found.damage_known:
        notes.append(found.damage)
    for name in filesystem.listdir(directory):
        if not is_segment(name):
            notes.append(f"{directory}/{name}: a foreign file")
    return LogInfo(
        cluster=head.cluster.hex() if head is not None else "",
        node=head.node if head is not None else 0,
        node_uuid=head.node_uuid.hex() if head is not None else "",
        incarnation=found.incarnation,
        segments=tuple(_segments(filesystem, directory, found)),
        groups=tuple(_groups(found)),
        tombstones=tuple(sorted(found.tombstones)),
        discarded_tail_bytes=found.discarded_tail_bytes,
        damage=tuple(damage),
        notes=tuple(notes),
    )


def _segments(filesystem: FileSystem, directory: str, found: Recovered) -> Iterator[SegmentInfo]:
    newest = found.segments[-1].number if found.segments else 0
    for row in found.segments:
        part = "newest" if row.number == newest else "older"
        batches = (row.first_batch, row.last_batch, row.durable_batch)
        path = segment_path(directory, row.number)
        yield SegmentInfo(row.number, path, part, found.capacities[row.number], row.end, *batches)
    for number in found.unused:
        path = segment_path(directory, number)
        yield SegmentInfo(number, path, "spare", file_size(filesystem, path))


def _groups(found: Recovered) -> Iterator[GroupInfo]:
    for number, group in sorted(found.groups.items()):
        entries = group.prefix()
        snapshot = group.snapshot
        base = snapshot.index if snapshot is not None else 0
        yield GroupInfo(
            group=number,
            replica=group.create.replica if group.create is not None else 0,
            term=group.hard_state.term,
            vote=group.hard_state.vote,
            commit=group.hard_state.commit,
            snapshot_index=base,
            snapshot_term=snapshot.term if snapshot is not None else 0,
            snapshot_id=snapshot.snapshot_id if snapshot is not None else "",
            first_index=base + 1,
            last_index=base + len(entries),
            entry_bytes=sum(place.length for _, place in entries),
            forgetful=Mark.FORGETFUL in group.marks,
            hard_state_lost=Mark.HARD_STATE_LOST in group.marks,
            damage=group.damage,
        )


def dump_log(filesystem: FileSystem, directory: str) -> Iterator[RecordInfo | ProblemLocation]:
    """Yield every record of the log in write order, and a `ProblemLocation` in place of each corrupt batch.

    Raises the same errors as `inspect_log`.
    """
    for row in read_log(filesystem, directory, None).segments:
        yield from _dump_segment(filesystem, segment_path(directory, row.number), row)


def _dump_segment(filesystem: FileSystem, path: str, row: SegmentRow) -> Iterator[RecordInfo | ProblemLocation]:
    file = filesystem.open(path)
    try:
        data = file.pread(row.end, 0)
    finally:
        file.close()
    offset, expected = 0, row.first_batch
    while expected and expected <= row.last_batch:
        try:
            batch = read_batch(data, offset, row.number, expected)
        except BadBatch as error:
            yield ProblemLocation(path, offset, f"batch {expected}: {error}")
            offset, expected = find_batch(data, offset, row.number, above=expected)
            continue
        for header in batch.headers:
            yield _record(data, header)
        offset, expected = batch.end, expected + 1


def _record(data: bytes, header: Header) -> RecordInfo:
    payload = memoryview(data)[header.payload_offset : header.end]
    detail = ""
    if header.kind in (Kind.ENTRY, Kind.COPY):
        detail = EntryKind(header.detail).name.lower()
    elif header.kind is Kind.HARD_STATE:
        state = decode_hard_state(payload)
        detail = f"vote {state.vote} commit {state.commit}"
    elif header.kind is Kind.SNAPSHOT:
        detail = f"{decode_meta(payload).snapshot_id}{', log above it stays' if header.detail else ''}"
    elif header.kind is Kind.MARK:
        detail = Mark(header.detail).name or "none"
    elif header.kind is Kind.HEAD:
        head = decode_head(payload)
        detail = f"incarnation {head.incarnation}, {len(head.groups)} groups, {len(head.segments)} older segments"
    place = (header.segment, header.offset, header.batch, header.kind.name.lower())
    return RecordInfo(*place, header.group, header.term, header.index, header.length, detail)


def inspect_snapshots(
    filesystem: FileSystem, directory: str, recorded: dict[GroupId, SnapshotMeta]
) -> Iterator[SnapshotInfo | ProblemLocation]:
    """Verify every byte of every snapshot file, and yield a description of each file.

    `recorded` holds the snapshots that the log refers to. A file that does not belong in the directory yields a
    `ProblemLocation`. Raises `StorageFailed` if reading fails.
    """
    store = SnapshotFiles(filesystem, directory, read_only=True)
    missing = dict(recorded)
    for folder in filesystem.listdir(directory) if filesystem.exists(directory) else []:
        match = _GROUP_FOLDER.fullmatch(folder)
        if match is None:
            yield ProblemLocation(f"{directory}/{folder}", -1, "a foreign file")
            continue
        group = int(match.group(1))
        for name in filesystem.listdir(f"{directory}/{folder}"):
            path = f"{directory}/{folder}/{name}"
            snapshot_id = name.removesuffix(SUFFIX)
            if name.endswith(HALF_WRITTEN):
                yield SnapshotInfo(group, path, "half-written")
            elif name == snapshot_id:
                yield ProblemLocation(path, -1, "a foreign file")
            else:
                if group in missing and missing[group].snapshot_id == snapshot_id:
                    del missing[group]
                yield _snapshot(store, group, path, snapshot_id, recorded.get(group))
    for group, meta in sorted(missing.items()):
        path = f"{directory}/group-{group}/{meta.snapshot_id}{SUFFIX}"
        yield SnapshotInfo(group, path, "missing", meta.index, meta.term, problem="the log names it")


def _snapshot(
    store: SnapshotFiles, group: GroupId, path: str, snapshot_id: str, recorded: SnapshotMeta | None
) -> SnapshotInfo:
    try:
        meta = store.meta(group, snapshot_id)
        store.verify(group, meta)
        current = recorded is not None and recorded.snapshot_id == snapshot_id
        if current and recorded is not None:
            store.verify(group, recorded)
    except (SnapshotDamaged, UnknownFormat, ValueError) as error:
        return SnapshotInfo(group, path, "damaged", problem=str(error))
    newer = recorded is None or meta.index > recorded.index
    state = "current" if current else "unrecorded" if newer else "older"
    return SnapshotInfo(group, path, state, meta.index, meta.term, meta.size_bytes)


def recorded_snapshots(filesystem: FileSystem, directory: str) -> dict[GroupId, SnapshotMeta]:
    """Return the snapshot that the log records for each group. The result is empty if the log is unreadable."""
    try:
        found = read_log(filesystem, directory, None)
    except StorageError, StorageFailed:
        return {}
    return {number: group.snapshot for number, group in found.groups.items() if group.snapshot is not None}
