"""Track in memory which entries of a group are live, and where they are stored.

An entry is *live* until a conflicting entry overwrites it, or until it is released (freed) after a snapshot. The log
uses the locations of live entries to find segments (log files) that it can recycle, and to read payloads back. The
tracked state also goes into the table at the start of each segment. This module does no I/O.

Invariants:

* A group's live entries have consecutive indexes, and the location of each is known.
* An entry is released only after a durable snapshot record covers it (bug: log_released_before_record).

For example, entries 1 to 100 are live, and the record of a snapshot at index 80 is written but not yet synced.
`release(81)` frees nothing, because a crash could still lose that record. After the sync, `durable_snapshot_index` is
80, and the same call frees entries 1 to 80.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import field, replace
from operator import attrgetter

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import GroupId, HardState, SnapshotMeta
from paramserver.consensus.storage.interface import Creation
from paramserver.consensus.storage.wal.tables import NO_MARKS, GroupRow, Mark

_first = attrgetter("first")


@dataclass(slots=True)
class EntryRun:
    """The entries from `first` to `last` inclusive, which share one term and one segment.

    `size_bytes` is the space that they occupy in the log. In a run that `cut` returned, this size is only an estimate.
    """

    first: int
    last: int
    term: int
    segment: int
    size_bytes: int = 0

    def cut(self, first: int, last: int) -> EntryRun:
        """Return the part of this run from `first` to `last` inclusive."""
        share = (last - first + 1) / (self.last - self.first + 1)
        return EntryRun(first, last, self.term, self.segment, round(self.size_bytes * share))


@dataclass(slots=True)
class LiveLog:
    """The state of one group as of the last written record."""

    group: GroupId
    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta | None = None
    durable_snapshot_index: int = 0
    marks: Mark = NO_MARKS
    create: Creation | None = None
    runs: list[EntryRun] = field(default_factory=list)
    offsets: array[int] = field(default_factory=lambda: array("Q"))
    """The segment offset of each live entry's payload, in index order."""

    @property
    def last_index(self) -> int:
        if self.runs:
            return self.runs[-1].last
        return self.snapshot.index if self.snapshot is not None else 0

    def holds(self, index: int, term: int) -> bool:
        """Return whether a live entry, or the last entry in the snapshot, has that index and term."""
        if self.snapshot is not None and (self.snapshot.index, self.snapshot.term) == (index, term):
            return True
        return any(run.first <= index <= run.last and run.term == term for run in self.runs)

    def place(self, index: int, term: int) -> tuple[int, int] | None:
        """Return the segment number and payload offset of the entry, or None if it is not live."""
        at = bisect_right(self.runs, index, key=_first) - 1
        if at < 0 or index > self.runs[at].last or self.runs[at].term != term:
            return None
        return self.runs[at].segment, self.offsets[index - self.runs[0].first]

    def append(self, first: int, last: int, term: int, segment: int, size_bytes: int, offsets: Iterable[int]) -> None:
        """Track consecutive ENTRY records, which replace all entries from index `first` onwards.

        Raises `InvariantViolated` if they would leave a gap or overlap the snapshot.
        """
        if first > (last_index := self.last_index) + 1:
            raise InvariantViolated(f"group {self.group}: entry {first} after {last_index} leaves a gap")
        if self.snapshot is not None and first <= self.snapshot.index:
            raise InvariantViolated(
                f"group {self.group}: entry {first} is already covered by snapshot {self.snapshot.index}"
            )
        if first <= last_index:
            self._truncate(first)
        self.extend(first, last, term, segment, size_bytes, offsets)

    def _truncate(self, first: int) -> None:
        """Drop the entries from index `first` onwards."""
        if self.runs:
            del self.offsets[max(0, first - self.runs[0].first) :]
        while self.runs and self.runs[-1].last >= first:
            run = self.runs.pop()
            if run.first < first:
                self.runs.append(run.cut(run.first, first - 1))

    def extend(self, first: int, last: int, term: int, segment: int, size_bytes: int, offsets: Iterable[int]) -> None:
        """Add the entries from `first` to `last` inclusive, which must directly follow the existing entries."""
        self.offsets.extend(offsets)
        run = self.runs[-1] if self.runs else None
        if run is not None and (run.last + 1, run.term, run.segment) == (first, term, segment):
            run.last = last
            run.size_bytes += size_bytes
        else:
            self.runs.append(EntryRun(first, last, term, segment, size_bytes))

    def lies_in(self, index: int, term: int, segment: int) -> bool:
        """Return whether the entry is live and stored in that segment."""
        return any(run.first <= index <= run.last and (run.term, run.segment) == (term, segment) for run in self.runs)

    def move(self, index: int, segment: int, size_bytes: int, offset: int) -> None:
        """Update the location of a live entry that was copied to another segment."""
        self.offsets[index - self.runs[0].first] = offset
        runs, self.runs = self.runs, []
        for run in runs:
            if not run.first <= index <= run.last:
                self.runs.append(run)
                continue
            if run.first < index:
                self.runs.append(run.cut(run.first, index - 1))
            self.extend(index, index, run.term, segment, size_bytes, offsets=())
            if index < run.last:
                self.runs.append(run.cut(index + 1, run.last))

    def install(self, meta: SnapshotMeta) -> bool:
        """Track a SNAPSHOT record, and return whether the entries after the snapshot are kept.

        The record has no effect if a newer snapshot has already been recorded.
        """
        if self.snapshot is not None and meta.index < self.snapshot.index:
            return True
        keeps = self.holds(meta.index, meta.term)
        self.snapshot = meta
        if not keeps:
            self._drop_all()
        return keeps

    def mark(self, marks: Mark) -> None:
        """Track a MARK record. `Mark.FORGETFUL` (the replica may have lost data) discards the snapshot and entries."""
        self.marks = marks
        if Mark.FORGETFUL in marks:
            self.snapshot = None
            self.durable_snapshot_index = 0
            self.hard_state = replace(self.hard_state, commit=0)
            self._drop_all()

    def _drop_all(self) -> None:
        self.runs.clear()
        del self.offsets[:]

    def release(self, below: int) -> None:
        """Release the entries below that index, but only those that a durable snapshot record covers."""
        below = min(below, self.durable_snapshot_index + 1)
        if self.runs:
            del self.offsets[: max(0, below - self.runs[0].first)]
        while self.runs and self.runs[0].first < below:
            run = self.runs.pop(0)
            if run.last >= below:
                self.runs.insert(0, run.cut(below, run.last))

    def row(self) -> GroupRow:
        first = self.runs[0].first if self.runs else self.last_index + 1
        last_term = self.runs[-1].term if self.runs else self.snapshot.term if self.snapshot is not None else 0
        live = (first, self.last_index, last_term)
        return GroupRow(self.group, self.marks, self.hard_state, *live, self.snapshot, self.create)
