"""Read the log at startup, and determine which segment files belong to it, where it ends, and what was lost.

This module never writes or deletes anything.

The log is a sequence of numbered batches, and each batch stores the number of the last batch that was durable when it
was written. That number decides how an invalid batch is treated (W2 tail-or-damage):

* If a later record reports the batch as durable, the batch is *corrupt*, and its contents may have been acknowledged.
  The loss is reported for the groups that had records in the batch, or for every group if those are unknown.
* Otherwise, the batch is a *torn tail*, a write that a crash interrupted before it was synced. The log ends before that
  batch.

For example, suppose that batch 8 fails its checksum and batch 9 is intact.

* If batch 9 says "durable up to 7", no sync is known to have completed between the two writes. The disk may have stored
  batch 9 and only part of batch 8 before it lost power. Recovery discards both batches.
* If batch 9 says "durable up to 8", batch 8 was once complete on disk and was corrupted later. Truncating the log would
  silently drop acknowledged data, so recovery keeps the intact records and reports the rest as lost.

Each segment starts with a *head*, which is a table of all groups' state and of the older segments still in use. An
entry is *live* until it is overwritten or released after a snapshot.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import field, replace
from typing import TypeAlias

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import Entry, EntryKind, GroupId
from paramserver.consensus.storage.errors import IdentityMismatch, LogLost, StorageFailed, UnknownFormat
from paramserver.consensus.storage.interface import FileSystem, Identity
from paramserver.consensus.storage.wal.batches import (
    BATCH_BODY,
    BadBatch,
    Evidence,
    VerifiedBatch,
    find_batch,
    gather_evidence,
    read_batch,
)
from paramserver.consensus.storage.wal.records import (
    HEADER_BYTES,
    Header,
    Kind,
    decode_header,
    find_headers,
    payload_of,
)
from paramserver.consensus.storage.wal.replay import REPLACE, GroupReplay, Position
from paramserver.consensus.storage.wal.salvage import LostRange, salvage_batch
from paramserver.consensus.storage.wal.segments import OpenSegment, segment_numbers, segment_path
from paramserver.consensus.storage.wal.tables import (
    Head,
    HeadFlag,
    Mark,
    SegmentRow,
    decode_creation,
    decode_hard_state,
    decode_head,
    decode_meta,
)

HEAD_OFFSET = HEADER_BYTES + BATCH_BODY.size
"""The offset of the HEAD record in a segment, which directly follows the first BATCH record.

A second copy of the HEAD record is at the end of the same batch, in case this one is corrupt.
"""


@dataclass(slots=True)
class Recovered:
    """The contents of the log directory.

    `next_batch` and `next_segment` are higher than every number found, including those in discarded data. `unused`
    lists the segment files that are not part of the log.
    """

    groups: dict[GroupId, GroupReplay] = field(default_factory=dict)
    segments: list[SegmentRow] = field(default_factory=list)
    capacities: dict[int, int] = field(default_factory=dict)
    unused: list[int] = field(default_factory=list)
    tombstones: set[tuple[GroupId, int]] = field(default_factory=set)
    incarnation: int = 0
    next_batch: int = 1
    next_segment: int = 1
    discarded_tail_bytes: int = 0
    head: Head | None = None
    """The head of the newest segment."""
    damage: str = ""
    """A description of lost batches whose groups are unknown, or an empty string.

    Such batches may have held records of groups that appear nowhere else in the log.
    """
    damage_known: bool = False
    """Whether `damage` was already found during an earlier startup and recorded in a segment head."""
    warnings: list[str] = field(default_factory=list)
    damaged: set[int] = field(default_factory=set)
    """The numbers of the segments that contain corruption. `Wal.open` copies their live entries to a new segment."""

    def durable(self, place: Position) -> bool:
        """Return whether the writing process knew, before it exited, that the batch at `place` was durable."""
        return any(row.number == place.segment and place.batch <= row.durable_batch for row in self.segments)


@dataclass(frozen=True, slots=True)
class _Newest:
    """A segment with an intact head, which is a candidate for the newest segment. `batch` is its first batch number."""

    number: int
    batch: int
    head: Head
    data: bytes = b""


CountRead: TypeAlias = Callable[[int], None]
"""Receives the size of each read, so that the caller can report the progress of a long recovery."""


def uncounted(size: int) -> None:
    """The default `CountRead`."""


class Reader:
    """A single-use reader of one log directory."""

    def __init__(
        self, filesystem: FileSystem, directory: str, identity: Identity | None, count_read: CountRead
    ) -> None:
        self._filesystem = filesystem
        self._count_read = count_read
        self._directory = directory
        self._identity = identity
        self._out = Recovered()
        self._stray = Evidence()
        self._scanned: dict[int, Evidence] = {}
        """The scan results of files that have no head, cached so that each file is read only once."""
        self._node = 0
        self._lost_at = ""
        """The location of the last batch whose contents are unknown. Reading a later head clears it, because a head
        restates the state of every group.
        """

    def read(self) -> Recovered:
        out = self._out
        numbers = segment_numbers(self._filesystem, self._directory)
        out.next_segment = max(numbers, default=0) + 1
        heads = [head for head in map(self._head, numbers) if head is not None]
        newest = self._newest(heads)
        listed = newest.head.segments if newest is not None else ()
        # Also scan the files that are not part of the log. Their records may show which batches of the newest segment
        # were durable. Skip the files that were started before the newest segment, because their records predate its
        # batches.
        older = {head.number for head in heads if newest is not None and head.batch <= newest.batch}
        self._gather(set(numbers) - {row.number for row in listed} - older)
        if newest is None:
            out.unused = numbers
            self._judge_headless()
            return out
        out.head, out.incarnation = newest.head, newest.head.incarnation
        self._node = newest.head.node
        out.next_segment = max(out.next_segment, newest.head.next_segment)
        for row in listed:
            out.next_batch = max(out.next_batch, row.last_batch + 1)
            if row.number in numbers:
                self._read_older(row)
        self._read_newest(newest)
        retained = {row.number for row in out.segments}
        out.unused = [each for each in numbers if each not in retained]
        for group in out.groups.values():
            group.finish()
        return out

    # --- finding the newest segment ------------------------------------------------------------------------------

    def _newest(self, heads: list[_Newest]) -> _Newest | None:
        """Return the segment with the highest first batch number, ignoring segments whose first batch is torn.

        Segment numbers do not give the order, because a spare (preallocated) file gets its number in advance. The log
        may use a file with a higher number before it uses the spare.
        """
        for found in sorted(heads, key=lambda head: head.batch, reverse=True):
            data = self._load(found.number)
            whole = isinstance(self._next(data, 0, found.number, found.batch), VerifiedBatch)
            # An invalid first batch that was never durable is a torn write, so that segment was never in use.
            if whole or gather_evidence(data, 0, found.number).durable >= found.batch:
                return replace(found, data=data)
        return None

    def _head(self, number: int) -> _Newest | None:
        file = self._filesystem.open(segment_path(self._directory, number))
        try:
            data = file.pread(HEAD_OFFSET + HEADER_BYTES, 0)
            header = decode_header(data, HEAD_OFFSET, number)
            payload = file.pread(header.length, header.payload_offset) if header is not None else b""
        finally:
            file.close()
        self._count_read(len(data) + len(payload))
        if header is None or header.kind is not Kind.HEAD or crc32c(payload) != header.crc:
            data = self._load(number)
            headers = list(find_headers(data, 0, number))
            header = next((each for each in headers if _is_head(data, each)), None)
            if header is None:
                self._scanned[number] = gather_evidence(data, 0, number) if headers else Evidence()
                return None
            payload = data[header.payload_offset : header.end]
        try:
            head = decode_head(payload)
        except ValueError as error:
            raise UnknownFormat(f"head of segment {header.segment}: {error}") from error
        self._check_identity(head)
        return _Newest(number, header.batch, head)

    def _check_identity(self, head: Head) -> None:
        mine = self._identity
        if mine is not None and (head.cluster, head.node, head.node_uuid) != (mine.cluster, mine.node, mine.node_uuid):
            raise IdentityMismatch(
                f"the log in {self._directory!r} belongs to node {head.node} (uuid {head.node_uuid.hex()}) of cluster "
                f"{head.cluster.hex()}, not to node {mine.node} (uuid {mine.node_uuid.hex()}) of cluster "
                f"{mine.cluster.hex()}; start this node with its own data directory"
            )

    def _gather(self, numbers: set[int]) -> None:
        """Scan the files that are not part of the log for records that report a batch as durable.

        These files are spare, recycled or torn segments.
        """
        for number in sorted(numbers):
            evidence = self._scanned.get(number) or gather_evidence(self._load(number), 0, number)
            self._stray = Evidence(
                durable=max(self._stray.durable, evidence.durable), batch=max(self._stray.batch, evidence.batch)
            )
        self._out.next_batch = max(self._out.next_batch, self._stray.batch + 1)

    def _judge_headless(self) -> None:
        """Handle a directory in which no segment has an intact head.

        If any record reports a durable batch, the log once held data, so this raises `LogLost`. If no record does, the
        log is new.
        """
        if self._stray.durable:
            raise LogLost(
                f"the log in {self._directory!r} is lost: no segment has a valid header, although batch "
                f"{self._stray.durable} had been synced; restore the data directory, or replace this node (paramserver "
                "node replace)"
            )

    # --- reading segments ----------------------------------------------------------------------------------------

    def _read_older(self, row: SegmentRow) -> None:
        """Read an older segment, whose extent is recorded in the head of the newest segment."""
        data = self._load(row.number)
        self._out.capacities[row.number] = len(data)
        offset, expected = 0, row.first_batch
        while expected <= row.last_batch:
            try:
                batch = read_batch(data, offset, row.number, expected)
            except BadBatch as error:
                if expected > row.durable_batch:
                    # This is a torn tail from an earlier crash. Its intact entries were already copied to a new segment
                    # during the first startup after that crash.
                    break
                offset, expected = self._damaged(data, offset, row.number, expected, str(error), end=row.end)
                if not expected:
                    break
            else:
                self._replay(data, batch.headers)
                offset, expected = batch.end, expected + 1
        self._out.segments.append(row)

    def _read_newest(self, newest: _Newest) -> None:
        number, first = newest.number, newest.batch
        data = newest.data
        self._out.capacities[number] = len(data)
        offset, expected, last, durable = 0, first, first, 0
        while expected:
            batch = self._next(data, offset, number, expected)
            if isinstance(batch, VerifiedBatch):
                durable = max(durable, batch.durable)
                self._replay(data, batch.headers)
                offset, last, expected = batch.end, expected, expected + 1
            else:
                evidence = gather_evidence(data, offset, number)
                later = max(evidence.durable, self._stray.durable)
                if later < expected:
                    self._out.discarded_tail_bytes = max(0, evidence.end - offset)
                    self._out.next_batch = max(self._out.next_batch, evidence.batch + 1)
                    break
                durable = max(durable, later)
                last = expected
                offset, expected = self._damaged(data, offset, number, expected, batch, end=len(data))
                if last == first:
                    self._table(newest.head, f"the head of segment {number}")
                if not expected:
                    self._skip_lost_starts(last)
                    last = max(last, later)
        self._out.next_batch = max(self._out.next_batch, last + 1)
        self._out.segments.append(SegmentRow(number, offset, first, last, min(durable, last)))

    def _skip_lost_starts(self, first_lost: int) -> None:
        """Count one start for each batch from `first_lost` on, which is where the readable log ends.

        Each of these batches may have been the head with which a later start began. Peers may have seen that start, and
        would take a node that reports its number again for an older copy (C4 incarnations). Skipping the numbers hides
        no such copy from them in a way that matters, because this loss already stops all replicas of the node.
        """
        self._out.incarnation += max(0, self._stray.batch - first_lost + 1)

    def _next(self, data: bytes, offset: int, number: int, expected: int) -> VerifiedBatch | str:
        try:
            return read_batch(data, offset, number, expected)
        except BadBatch as error:
            return str(error)

    def _damaged(
        self, data: bytes, offset: int, number: int, expected: int, problem: str, *, end: int
    ) -> tuple[int, int]:
        """Replay the intact records of a corrupt batch that was durable, and record what is lost.

        Returns the offset and number of the next batch. The number is 0 if nothing more of the segment is readable.
        """
        where = f"segment {number} offset {offset}: batch {expected}: {problem}"
        self._out.warnings.append(where)
        self._out.damaged.add(number)
        salvage = salvage_batch(data, offset, number, expected)
        if salvage is not None:
            self._replay(data, salvage.items)
            return salvage.end, expected + 1
        where += "; its index is also damaged, so any group may be affected"
        self._out.damage_known = False
        self._out.damage = f"{where}; {REPLACE.replace('its replica', 'every replica of this node')}"
        self._lost_at = f"segment {number} offset {offset}"
        for group in self._out.groups.values():
            group.apply_unknown_loss(self._lost_at)
        return find_batch(data[:end], offset, number, above=expected)

    # --- replaying -----------------------------------------------------------------------------------------------

    def _group(self, group: GroupId, *, begins: bool = False) -> GroupReplay:
        """Return the replay state of a group, creating it if necessary.

        If a group first appears after an unreadable batch, that batch may have held its term and vote, so both count as
        lost. This rule does not apply if `begins` is set, which means that the current record creates the replica. A
        new replica has no earlier state to lose.
        """
        found = self._out.groups.get(group)
        if found is None:
            found = self._out.groups[group] = GroupReplay(group)
            if self._lost_at and not begins:
                found.apply_unknown_loss(self._lost_at)
        return found

    def _replay(self, data: bytes, items: tuple[Header, ...] | tuple[Header | LostRange, ...]) -> None:
        for item in items:
            if isinstance(item, LostRange):
                if item.kind is Kind.TOMBSTONE:
                    self._deleted(item.group, item.first)
                elif item.kind is not Kind.HEAD:
                    self._group(item.group).apply_loss(item)
                continue
            payload = memoryview(data)[item.payload_offset : item.end]
            if item.kind is Kind.HEAD:
                self._table(decode_head(payload), f"the head of segment {item.segment}")
            elif item.kind is Kind.TOMBSTONE:
                self._deleted(item.group, item.index)
            elif item.kind is Kind.CREATE:
                self._group(item.group, begins=True).apply_creation(decode_creation(payload))
            elif item.kind is Kind.MARK:
                self._group(item.group).apply_marks(Mark(item.detail))
            elif item.kind is Kind.HARD_STATE:
                self._group(item.group).apply_hard_state(decode_hard_state(payload))
            elif item.kind is Kind.SNAPSHOT:
                self._group(item.group).apply_snapshot(decode_meta(payload), keeps_above=item.detail == 1)
            elif item.kind in (Kind.ENTRY, Kind.COPY):
                self._group(item.group).apply_entry(item)

    def _table(self, head: Head, where: str) -> None:
        """Apply a segment head. A head lists the essential state of every group that existed when it was written."""
        self._out.incarnation = max(self._out.incarnation, head.incarnation)
        self._out.tombstones = set(head.tombstones)
        self._lost_at = ""
        self._out.damage, self._out.damage_known = "", HeadFlag.UNKNOWN_LOST in head.flags
        if HeadFlag.UNKNOWN_LOST in head.flags:
            self._out.damage = f"an earlier start found damage that may affect any group of this node; {REPLACE}"
        listed = {row.group for row in head.groups}
        for gone in self._out.groups.keys() - listed:
            del self._out.groups[gone]
        for row in head.groups:
            self._group(row.group).apply_table(row, where)

    def _deleted(self, group: GroupId, replica: int) -> None:
        found = self._out.groups.get(group)
        if found is not None and replica == (found.replica or self._node):
            del self._out.groups[group]
        self._out.tombstones.add((group, replica))

    def _load(self, number: int) -> bytes:
        file = self._filesystem.open(segment_path(self._directory, number))
        try:
            data = file.pread(file.size(), 0)
        finally:
            file.close()
        self._count_read(len(data))
        return data


def _is_head(data: bytes, header: Header) -> bool:
    return header.kind is Kind.HEAD and payload_of(data, header) is not None


def read_log(
    filesystem: FileSystem, directory: str, identity: Identity | None, count_read: CountRead = uncounted
) -> Recovered:
    """Read the whole log. Unless `identity` is None, check that the log belongs to that node.

    Raises `IdentityMismatch`, `UnknownFormat`, `LogLost` or `StorageFailed`.
    """
    try:
        return Reader(filesystem, directory, identity, count_read).read()
    except OSError as error:
        raise StorageFailed(f"reading the log in {directory}: {error}") from error


def load_entries(
    filesystem: FileSystem,
    directory: str,
    places: list[tuple[int, Position]],
    wanted: Container[int],
    count_read: CountRead = uncounted,
) -> list[Entry]:
    """Build the entries at `places`, reading and verifying the payloads for the indexes in `wanted`.

    A command (`EntryKind.NORMAL`) whose index is not in `wanted` is returned without its payload. Payloads are read in
    this second pass over the log, so that the first pass does not have to keep the segments in memory.
    """
    entries: list[Entry] = []
    segments = OpenSegment(filesystem, directory)
    try:
        for index, place in places:
            if place.length and place.kind is EntryKind.NORMAL and index not in wanted:
                entries.append(Entry(place.term, index, place.kind, b"", place.crc, place.length))
                continue
            payload = segments.file(place.segment).pread(place.length, place.offset)
            count_read(len(payload))
            if len(payload) != place.length or crc32c(payload) != place.crc:
                raise StorageFailed(f"entry {index} in segment {place.segment} changed between two reads")
            entries.append(Entry(place.term, index, place.kind, payload, place.crc))
    except OSError as error:
        raise StorageFailed(f"reading the log in {directory}: {error}") from error
    finally:
        segments.close()
    return entries
