"""Write the log that all groups of a node share, so that one write and one sync serve many groups.

The log is a sequence of preallocated files called *segments*. Each write adds *batches* of records to the active
segment. Each segment starts with a *head*, which is a table of all groups' state. An entry is *live* until it is
overwritten or released after a snapshot.

Invariants:

* Snapshot records, hard state and entries are written as one ordered stream (bug: hard_state_not_durable).
* When `sync` returns, everything written so far is durable.
* After the first failed write or sync, every further call raises `StorageFailed` (bug: sync_retried).
* Running out of space during a write, which can happen on a copy-on-write file system, is not a failure. The log
  becomes *blocked* and later retries the same bytes at the same offset. Until the retry succeeds, the log writes
  nothing else, releases no entries and recycles no segments.
* After a restart, the log always starts a new segment. Recovered records that may exist only in the page cache are
  copied to that segment and synced before `open` returns (W3 recovered-is-rewritten).
* A segment is recycled only when it has no live entries and the head of a later segment is durable.

For example, segment 1 holds group A's vote and A's entries 1 to 50, and the log has moved on to segment 2. The head of
segment 2 repeats the vote. Group A then records a snapshot at index 60 and releases its entries. Once that record and
the head are durable, segment 1 holds nothing that recovery needs, so its file is recycled.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Sequence
from dataclasses import replace
from operator import attrgetter
from typing import TypeAlias

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Entry, GroupId, Payload, ReplicaId
from paramserver.consensus.storage.errors import IdentityMismatch, StorageFailed, StorageFull
from paramserver.consensus.storage.interface import (
    FileSystem,
    GroupAppend,
    Identity,
    RecoveredGroup,
    Recovery,
    without_replaced_entries,
)
from paramserver.consensus.storage.options import WalOptions
from paramserver.consensus.storage.patience import patient
from paramserver.consensus.storage.wal.append import entry_record, pending_head, records_of, split
from paramserver.consensus.storage.wal.batches import RECORDS_AT, PendingBatch, encode_batch, pending_batch
from paramserver.consensus.storage.wal.entry_reader import EntryReader, Place
from paramserver.consensus.storage.wal.live_entries import LiveLog
from paramserver.consensus.storage.wal.opening import entries_to_open, live_log
from paramserver.consensus.storage.wal.records import HEADER_BYTES, Kind, Record, payload_offsets
from paramserver.consensus.storage.wal.recovery import CountRead, Recovered, read_log, uncounted
from paramserver.consensus.storage.wal.rewrite import SegmentRewriter
from paramserver.consensus.storage.wal.segments import NO_SPACE, Prepared, SegmentPool
from paramserver.consensus.storage.wal.tables import (
    NO_FLAGS,
    Head,
    HeadFlag,
    Mark,
    SegmentRow,
    decode_creation,
    decode_hard_state,
    decode_meta,
    encode_head,
)

HEAD_GROWTH_BYTES = 80
"""An upper limit on the bytes that one segment, group or tombstone adds to a head.

It excludes a group's snapshot metadata and creation record.
"""
_fits_reserve, _kind = attrgetter("fits_reserve"), attrgetter("kind")
Step: TypeAlias = list[PendingBatch] | Prepared
"""Batches that one system call writes to the active segment, or a segment to switch to."""


@dataclass(slots=True)
class _Active:
    """The segment that is being written. `end` is the offset of the next batch."""

    prepared: Prepared
    first_batch: int
    end: int = 0


class Wal:
    """The `LogStore` implementation. It is not thread-safe, except that any thread may call `prepare` and `load`."""

    def __init__(
        self, filesystem: FileSystem, directory: str, identity: Identity, options: WalOptions, recovered: Recovered
    ) -> None:
        """Initialize the in-memory state. Callers should use `Wal.open` instead."""
        self._filesystem = filesystem
        self._directory = directory
        self._identity = identity
        self._options = options
        self._incarnation = recovered.incarnation + 1
        self._tombstones = set(recovered.tombstones)
        self._flags = HeadFlag.UNKNOWN_LOST if recovered.damage else NO_FLAGS
        self._groups: dict[GroupId, LiveLog] = {}
        self._placing = threading.Lock()
        """The lock that protects the recorded locations of entries, which `load` looks up from other threads.

        The writer records an entry's location before it writes the entry. The writer holds this lock across both steps,
        so that a reader never gets the location of an entry that is still being written.
        """
        self._reader = EntryReader(filesystem, directory, self._places)
        self._segments = list(recovered.segments)
        self._capacities = dict(recovered.capacities)
        self._written = recovered.next_batch - 1
        self._durable = max((row.durable_batch for row in self._segments), default=0)
        self._covered = self._durable
        self._last_real = 0
        self._retire_due = True
        self._longest = 0
        """The highest number of segments that have been in use at the same time since the log was opened."""
        self._new_snapshots: set[GroupId] = set()
        self._active: _Active | None = None
        self._failed = ""
        self._room = 0
        """The number of bytes in the active segment that are still available for commands (normal entries)."""
        self._blocked: tuple[list[PendingBatch], list[Payload]] | None = None
        """The batches whose write ran out of space, and their encoding.

        Until these batches are written, `_groups` includes changes that are not on disk.
        """
        self._queued: deque[Step] = deque()
        """The rest of the current `write`."""
        self._accepted: list[GroupAppend] = []
        """The appends that were passed to a `write` that became blocked.

        They are already queued, so `write` skips them when the caller passes them again.
        """
        self._releases: dict[GroupId, int] = {}
        """The releases that are postponed while the log is blocked."""
        self._rewriter = SegmentRewriter(
            filesystem, directory, held_max=options.held_segments_max, segment_bytes=options.segment_bytes
        )
        self._pool = SegmentPool(
            filesystem,
            directory,
            segment_bytes=options.segment_bytes,
            reserve_bytes=options.reserve_bytes,
            spares_wanted=options.spare_segments,
            retired_max=options.retired_segments_max,
            next_number=recovered.next_segment,
            unused=recovered.unused,
        )
        self.space = self._pool.space

    @classmethod
    def open(
        cls,
        filesystem: FileSystem,
        directory: str,
        identity: Identity,
        options: WalOptions | None = None,
        *,
        forgotten: str = "",
        count_read: CountRead = uncounted,
    ) -> tuple[Wal, Recovery]:
        """Read the log, mark the groups that lost data, and make the recovered state durable.

        If all groups may have lost acknowledged entries, pass the reason as `forgotten`. The groups are then marked as
        having lost data.

        Raises `StorageFull` if there is no space for a new segment. May also raise `IdentityMismatch`, `UnknownFormat`,
        `LogLost` or `StorageFailed`.
        """
        options = options or WalOptions()
        options.validate()
        try:
            patient(filesystem).mkdir(directory)
            recovered = read_log(patient(filesystem), directory, identity, count_read)
            if identity.activated and recovered.incarnation == 0:
                raise IdentityMismatch(
                    f"the log in {directory} is missing, but this node has taken part in its cluster: without the log, "
                    "it could vote twice and lose acknowledged entries; restore the data directory, or replace this "
                    "node (paramserver node replace)"
                )
            if forgotten:
                for found in recovered.groups.values():
                    found.mark_forgetful(forgotten)
            wal = cls(filesystem, directory, identity, options, recovered)
        except OSError as error:
            raise StorageFailed(f"opening the log in {directory}: {error}") from error
        entries = wal._begin(recovered, count_read)
        groups = {
            number: RecoveredGroup(
                hard_state=group.hard_state,
                snapshot=group.snapshot,
                entries=tuple(entries[number]),
                damage=group.damage,
                forgetful=Mark.FORGETFUL in group.marks,
                hard_state_lost=Mark.HARD_STATE_LOST in group.marks,
                create=group.create,
            )
            for number, group in sorted(recovered.groups.items())
        }
        return wal, Recovery(
            incarnation=wal._incarnation,
            groups=groups,
            damage=recovered.damage,
            discarded_tail_bytes=recovered.discarded_tail_bytes,
            tombstones=tuple(sorted(recovered.tombstones)),
            warnings=tuple(recovered.warnings),
        )

    # --- public methods ------------------------------------------------------------------------------------------

    def write(self, appends: Sequence[GroupAppend]) -> None:
        """Write the appends in one or more batches (see `split`). `sync` makes them durable.

        Raises:
            StorageFull: There is no space. Pass the same append objects again later.
            StorageFailed: The write failed.
            InvariantViolated: A group's entries have a gap, or a payload does not match its CRC.
        """
        if self._blocked:
            self._resume()
        accepted = set(map(id, self._accepted))
        new = [append for append in appends if id(append) not in accepted]
        needed, records = without_replaced_entries(new), []
        for append in needed:
            records += records_of(append)
        if records:
            try:
                self._write(split(records, self._options.flush_bytes_max), urgent=all(map(_fits_reserve, needed)))
            except StorageFull:
                if self._blocked:
                    self._accepted += new
                raise
            self._last_real = self._written
        if accepted:
            passed = set(map(id, appends))
            self._accepted = [append for append in self._accepted if id(append) not in passed]
        if self._rewriter.gathered:
            self._rewrite()

    def sync(self) -> None:
        """Make everything that was written durable. Raises `StorageFailed`."""
        self._usable()
        if self._written != self._durable:
            self._sync()
        if self._retire_due:
            self._retire()

    def release(self, group: GroupId, below_index: int) -> None:
        """Release the group's entries below that index, but only those that a durable snapshot record covers."""
        self._usable()
        if self._blocked:
            self._releases[group] = max(below_index, self._releases.get(group, 0))
        elif group in self._groups:
            with self._placing:
                self._groups[group].release(below_index)
            self._retire_due = True
            if self._written == self._durable:
                self._retire()

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        """See `LogStore.load`."""
        return self._reader.load(group, entries)

    def _places(self, group: GroupId, entries: Sequence[Entry]) -> list[Place] | None:
        """Return the locations of the entries, or None if any of them is no longer live. Any thread may call this."""
        with self._placing:
            log = self._groups.get(group)
            if log is None:
                return None
            places = [log.place(entry.index, entry.term) for entry in entries]
        found = [place for place in places if place is not None]
        return found if len(found) == len(places) else None

    @property
    def unprepared(self) -> bool:
        """See `LogStore.unprepared`."""
        return self._pool.unprepared or self.space.changed or self._rewriter.unread

    def prepare(self) -> None:
        """Create spare segments, and read the entries that `rewrite.py` will move. See `LogStore.prepare`."""
        if not self._failed:
            self._rewriter.gather()
            self._prepare()

    def idle(self) -> None:
        """See `LogStore.idle`. This leaves slow work to `prepare`, because an append may arrive at any moment."""
        self._usable()
        try:
            self._resume()
        except StorageFull:
            return
        self._rewrite()
        self._write_durability_marker()
        self._pool.rest()

    def close(self) -> None:
        """Record that the last non-empty batch is durable, and close the files.

        After a failure, this only closes the files.
        """
        if not self._failed:
            self._write_durability_marker()
            self._failed = "closed"
        if self._active is not None:
            self._active.prepared.file.close()
            self._active = None
        for step in self._queued:
            if isinstance(step, Prepared):
                step.file.close()
        self._pool.close()

    @property
    def full(self) -> bool:
        """Whether there is no space for another segment, in which case callers should reject new commands.

        `prepare` checks for space again.
        """
        return self._pool.full or self._blocked is not None

    @property
    def exhausted(self) -> bool:
        """Whether the disk is full and the rest of the active segment is needed for entries already accepted."""
        last = self._pool.full and not self._pool.has_spare
        return self._blocked is not None or (last and self._room < self._options.segment_bytes // 2)

    @property
    def segment_count(self) -> int:
        """The number of segments in use, including the active one."""
        return len(self._segments) + 1

    # --- writing -------------------------------------------------------------------------------------------------

    def _write(self, batches: list[PendingBatch], *, urgent: bool) -> None:
        self._queued += self._acquire(self._usable(), batches, urgent=urgent)
        self._write_queued()

    def _write_queued(self) -> None:
        while self._queued:
            step = self._queued.popleft()
            if isinstance(step, Prepared):
                self._rotate(step)
            elif step:
                self._append(step)

    def _resume(self) -> None:
        """Retry the blocked write, if there is one. Raises `StorageFull` if there is still no space."""
        if self._blocked is None:
            return
        with self._placing:
            self._put(self._usable(), *self._blocked)
        self._write_queued()
        self._last_real = self._written
        releases, self._releases = self._releases, {}
        for group, below_index in releases.items():
            self.release(group, below_index)

    def _acquire(self, active: _Active, batches: list[PendingBatch], *, urgent: bool) -> list[Step]:
        """Return the steps that write the batches. A batch that does not fit into the segment gets a new segment.

        All files are acquired before the first byte is written, so that a lack of space leaves the log unchanged.
        """
        room = active.prepared.capacity - active.end if urgent or not active.prepared.reserve else 0
        together: list[PendingBatch] = []
        steps: list[Step] = [together]
        for pending in batches:
            if pending.length > room:
                head = self._head_bytes_max(batches)
                try:
                    prepared = self._pool.take(head + pending.length, urgent=urgent)
                except StorageFailed as error:
                    self._failed = str(error)
                    raise
                except StorageFull:
                    for taken in reversed(steps):
                        if isinstance(taken, Prepared):
                            self._pool.give_back(taken)
                    raise
                room, together = prepared.capacity - head, []
                steps += prepared, together
            together.append(pending)
            room -= pending.length
        return steps

    def _head_bytes_max(self, batches: list[PendingBatch]) -> int:
        """Return an upper limit on the size of a head, in case a new segment starts while these batches are written.

        The limit includes framing and padding.
        """
        now = pending_head(self._head_record()).length
        records = [record for pending in batches for record in pending.records]
        in_rows = [len(record.payload) for record in records if record.kind in (Kind.SNAPSHOT, Kind.CREATE)]
        rows = {(record.group, record.kind is Kind.TOMBSTONE) for record in records}
        growth = HEAD_GROWTH_BYTES * (len(batches) + len(rows)) + sum(in_rows)
        return now + pending_batch([Record(kind=Kind.HEAD, payload=bytes(2 * growth))]).length

    def _rotate(self, prepared: Prepared) -> None:
        """Switch to a new segment. The old segment is synced first, so that a head lists only durable segments."""
        active = self._usable()
        if self._written != self._durable:
            self._sync()
        self._segments.append(
            SegmentRow(active.prepared.number, active.end, active.first_batch, self._written, self._written)
        )
        self._capacities[active.prepared.number] = active.prepared.capacity
        self._pool.fills = active.end < (self._written + 1 - active.first_batch) * self._options.large_batch_bytes
        try:
            active.prepared.file.close()
        except OSError as error:
            raise self._failure("closing a segment", error) from error
        self._active = _Active(prepared, self._written + 1)
        self._retire_due = True
        self._append([pending_head(self._head_record())])

    def _append(self, batches: list[PendingBatch]) -> None:
        """Write the batches to the end of the active segment."""
        active = self._usable()
        segment, capacity, offset = active.prepared.number, active.prepared.capacity, active.end
        buffers: list[Payload] = []
        with self._placing:
            try:
                for number, pending in enumerate(batches, self._written + 1):
                    if offset + pending.length > capacity:
                        raise InvariantViolated(f"batch of {pending.length} bytes at {offset} of {capacity}")
                    tracked = self._track_batch(pending, segment, offset)
                    buffers += encode_batch(
                        tracked, segment=segment, offset=offset, batch=number, durable=self._durable
                    )
                    offset += pending.length
            except InvariantViolated as error:
                self._failed = str(error)
                raise
            self._put(active, batches, buffers)

    def _put(self, active: _Active, batches: list[PendingBatch], buffers: list[Payload]) -> None:
        """Write encoded batches.

        If the write runs out of space, delete unused files and retry. Raises `StorageFull` if no more files can be
        deleted.
        """
        prepared = active.prepared
        while True:
            try:
                prepared.file.pwrite(buffers, active.end)
                break
            except OSError as error:
                if error.errno not in NO_SPACE:
                    raise self._failure("writing the log", error) from error
                self._blocked = batches, buffers
                if not self._pool.free_space():
                    raise StorageFull(f"no space to write the log in {self._directory}: {error}") from error
        self._blocked = None
        for pending in batches:
            if Kind.COPY in map(_kind, pending.rows):
                self._track_copies(pending, prepared.number, active.end)
            if pending.length >= self._options.large_batch_bytes:
                self._pool.fills = False
            active.end += pending.length
        room = prepared.capacity - active.end
        self._room = 0 if prepared.reserve else room
        self.space.takes_urgent = room > self._options.reserve_bytes // 2 or self._pool.has_reserve
        self._written += len(batches)
        self._covered = self._durable

    def _track_batch(self, pending: PendingBatch, segment: int, offset: int) -> PendingBatch:
        """Apply the records of a batch at `offset` to the state of their groups, and return the batch to write.

        Its length is unchanged, because only the `detail` of a record may change.
        """
        records, position = pending.records, 0
        for row in pending.rows:
            end = position + row.last - row.first + 1
            if row.kind is Kind.ENTRY:
                offsets = payload_offsets(records[position:end], offset + row.offset)
                self._group(row.group).append(row.first, row.last, row.term, segment, row.length, offsets)
            elif row.kind is not Kind.COPY and row.kind is not Kind.HEAD:
                record = self._track(records[position])
                if record is not records[position]:
                    records = [*records[:position], record, *records[end:]]
            position = end
        return pending if records is pending.records else pending_batch(records)

    def _track_copies(self, pending: PendingBatch, segment: int, offset: int) -> None:
        """Move the entries that a batch has copied. Other threads read entries, so the batch must be written first."""
        for record, at in zip(pending.records, payload_offsets(pending.records, offset + RECORDS_AT), strict=True):
            if record.kind is Kind.COPY:
                self._group(record.group).move(record.index, segment, HEADER_BYTES + len(record.payload), at)

    def _group(self, number: GroupId) -> LiveLog:
        return self._groups.get(number) or self._groups.setdefault(number, LiveLog(number))

    def _track(self, record: Record) -> Record:
        """Apply a record other than an entry to the in-memory state, and return the record to write.

        For a SNAPSHOT record, this sets `detail` to whether the log contains the snapshot's last entry.
        """
        if record.kind is Kind.HARD_STATE:
            self._group(record.group).hard_state = decode_hard_state(record.payload)
        elif record.kind is Kind.SNAPSHOT:
            self._new_snapshots.add(record.group)
            return replace(record, detail=int(self._group(record.group).install(decode_meta(record.payload))))
        elif record.kind is Kind.MARK:
            self._group(record.group).mark(Mark(record.detail))
            self._retire_due = True
        elif record.kind is Kind.CREATE:
            self._create(record)
        elif record.kind is Kind.TOMBSTONE:
            self._delete(record.group, record.index)
            self._tombstones.add((record.group, record.index))
            self._retire_due = True
        return record

    def _delete(self, group: GroupId, replica: ReplicaId) -> None:
        """Drop the group's log if it belongs to the deleted replica.

        A replica that was created together with the cluster has no CREATE record, and its ID is the node's ID. A log
        without a CREATE record is therefore assumed to have the node's ID as its replica ID, even if corruption may
        have destroyed the record.
        """
        log = self._groups.get(group)
        if log is not None and replica == (log.create.replica if log.create is not None else self._identity.node):
            del self._groups[group]
            self._new_snapshots.discard(group)

    def _create(self, record: Record) -> None:
        create = decode_creation(record.payload)
        if record.group in self._groups or (record.group, create.replica) in self._tombstones:
            raise InvariantViolated(
                f"cannot create replica {create.replica} of group {record.group}: the group already has a replica "
                "here, or this replica was deleted"
            )
        self._groups[record.group] = LiveLog(record.group, create=create)

    def _sync(self) -> None:
        self._datasync()
        self._durable = self._written
        if self._blocked:
            return  # The new snapshot records may be part of the blocked write, so they cannot count as durable yet.
        for number in self._new_snapshots:
            group = self._groups[number]
            group.durable_snapshot_index = group.snapshot.index if group.snapshot is not None else 0
        self._new_snapshots.clear()

    def _datasync(self) -> None:
        """Sync the active segment, without ever retrying.

        After a failed sync, the kernel discards the dirty pages. A second sync would succeed without writing them.
        """
        try:
            self._usable().prepared.file.datasync()
        except OSError as error:
            raise self._failure("syncing the log", error) from error

    def _write_durability_marker(self) -> None:
        """Write an empty batch, which records that the last non-empty batch is durable.

        Suppose that recovery later finds an invalid byte in the non-empty batch. The empty batch lets it report
        corruption. Without the empty batch, recovery would discard the data as an incomplete write.
        """
        if self._written != self._durable:
            self._sync()
        if self._blocked or self._last_real <= self._covered or self._usable().prepared.reserve:
            return
        try:
            self._write([pending_batch([])], urgent=True)
        except StorageFull:
            return
        self._sync()
        self._retire()

    def _retire(self) -> None:
        """Pass the segments without live entries to the pool for recycling, if the newest head is durable."""
        active = self._usable()
        if self._blocked or not self._retire_due or active.first_batch > self._durable:
            return
        held: dict[int, dict[GroupId, int]] = {self._rewriter.segment: {}}
        for number, group in self._groups.items():
            for run in group.runs:
                held.setdefault(run.segment, {})[number] = run.last
        self._longest = max(self._longest, len(self._segments))
        sizes = (group.snapshot.size_bytes for group in self._groups.values() if group.snapshot is not None)
        self._pool.retired_limit = self._options.retired_limit(sizes)
        self._pool.retired_useful = self._longest - sum(row.number in held for row in self._segments)
        for row in self._segments:
            if row.number not in held:
                self._pool.retire(row.number, self._capacities.pop(row.number))
        self._segments = [row for row in self._segments if row.number in held]
        self.space.closed = tuple(held[row.number] for row in self._segments)
        self._retire_due = False
        self._rewriter.choose(self._segments, self._groups)

    def _rewrite(self) -> None:
        """Free an old segment by copying its live entries to the end of the log. This is skipped on a full disk."""
        gathered = self._rewriter.take()
        if gathered is None:
            return
        self._retire_due = True
        copies = []
        for number, entry in gathered.entries:
            group = self._groups.get(number)
            if group is not None and group.lies_in(entry.index, entry.term, gathered.segment):
                copies.append(entry_record(Kind.COPY, number, entry))
        if not copies:
            return
        try:
            for pending in split(copies, self._options.flush_bytes_max):
                self._write([pending], urgent=False)
                self._last_real = self._written
                self.space.copied_bytes += pending.length
        except StorageFull:
            return

    def _head_record(self) -> Record:
        payload = encode_head(
            Head(
                cluster=self._identity.cluster,
                node=self._identity.node,
                node_uuid=self._identity.node_uuid,
                incarnation=self._incarnation,
                next_segment=self._pool.next_number,
                flags=self._flags,
                peers=self._identity.peers,
                segments=tuple(self._segments),
                groups=tuple(group.row() for group in self._groups.values()),
                tombstones=tuple(sorted(self._tombstones)),
            )
        )
        return Record(kind=Kind.HEAD, payload=payload, crc=crc32c(payload))

    # --- opening -------------------------------------------------------------------------------------------------

    def _begin(self, recovered: Recovered, count_read: CountRead) -> dict[GroupId, list[Entry]]:
        """Start a new segment, and return each group's entries. Only the newest entries include their payloads.

        The first batch holds the head, with the marks of the groups that lost data. It also holds copies of these
        entries:

        * Entries that are not known to be durable, because they may exist only in the page cache (W3
          recovered-is-rewritten).
        * The remaining entries of corrupt segments.
        * All entries if the log is small, which frees its old segments.
        """
        entries, copies = entries_to_open(
            patient(self._filesystem), self._directory, recovered, self._options, count_read
        )
        copied = {(record.group, record.index) for record in copies}
        for number, group in recovered.groups.items():
            self._groups[number] = live_log(group, copied, self._pool.next_number)
        needed = pending_head(self._head_record(), copies).length
        # Create the reserve file before calling `take`, so that startup can use that file if the disk is full.
        self._pool.prepare()
        # If the log has filled the volume, a new segment could take the space that the snapshots need to free it.
        crowded = len(self._segments) > 2 and self._pool.lacks(sum(self._capacities.values()))
        reserve = self._pool.take_reserve(needed) if crowded else None
        prepared = reserve or self._pool.take(needed, urgent=True)
        for number, group in recovered.groups.items():
            self._groups[number] = live_log(group, copied, prepared.number)
        self._active = _Active(prepared, self._written + 1)
        self._append([pending_head(self._head_record(), copies)])
        self._last_real = self._written
        self._sync()
        self._retire()
        # Reset the peak segment count, because the length of the log before the restart does not predict its future
        # length.
        self._longest, self._pool.retired_useful = len(self._segments), 0
        self._pool.prepare()
        return entries

    # --- failures ------------------------------------------------------------------------------------------------

    def _prepare(self) -> None:
        try:
            self._pool.prepare()
        except StorageFailed as error:
            self._failed = str(error)
            raise

    def _usable(self) -> _Active:
        if self._failed or self._active is None:
            raise StorageFailed(f"the log in {self._directory} no longer accepts writes: {self._failed or 'closed'}")
        return self._active

    def _failure(self, what: str, error: OSError) -> StorageFailed:
        """Return the exception for an I/O error. From now on, the log rejects all calls (bug: sync_retried)."""
        self._failed = f"{what}: {error}"
        return StorageFailed(f"{what} in {self._directory}: {error}")
