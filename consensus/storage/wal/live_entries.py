"""Which entries of a group are live, and in which segments they lie, while the log is written.

Owns the table from which it is known when a segment can be recycled, what the head of a segment lists, and where an
entry is read back. Invariants: live entries are consecutive, and the place of each is known; entries are released only
after a durable snapshot record covers them (bug: log_released_before_record); an append leaves no gap. Must not know:
files.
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


@dataclass(frozen=True, slots=True)
class EntryRun:
    """Entries [first, last] of one term in one segment. `size_bytes`: what they take in the log, roughly if some were
    superseded."""

    first: int
    last: int
    term: int
    segment: int
    size_bytes: int = 0

    def cut(self, first: int, last: int) -> EntryRun:
        """The part [first, last] of it."""
        share = (last - first + 1) / (self.last - self.first + 1)
        return EntryRun(first, last, self.term, self.segment, round(self.size_bytes * share))


@dataclass(slots=True)
class LiveLog:
    """The state of one group after the last record that was written."""

    group: GroupId
    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta | None = None
    durable_snapshot_index: int = 0
    marks: Mark = NO_MARKS
    create: Creation | None = None
    runs: list[EntryRun] = field(default_factory=list)
    offsets: array[int] = field(default_factory=lambda: array("Q"))
    """Offset of each live entry's payload in its segment."""

    @property
    def last_index(self) -> int:
        if self.runs:
            return self.runs[-1].last
        return self.snapshot.index if self.snapshot is not None else 0

    def holds(self, index: int, term: int) -> bool:
        """Whether the log has an entry of that index and term. The last entry that the snapshot covers counts, too."""
        if self.snapshot is not None and (self.snapshot.index, self.snapshot.term) == (index, term):
            return True
        return any(run.first <= index <= run.last and run.term == term for run in self.runs)

    def place(self, index: int, term: int) -> tuple[int, int] | None:
        """(segment, offset of the payload) of that entry; None when it is not live."""
        at = bisect_right(self.runs, index, key=_first) - 1
        if at < 0 or index > self.runs[at].last or self.runs[at].term != term:
            return None
        return self.runs[at].segment, self.offsets[index - self.runs[0].first]

    def append(self, first: int, last: int, term: int, segment: int, size_bytes: int, offsets: Iterable[int]) -> None:
        """A run of ENTRY records was written. It supersedes all entries at or above `first`. Raises `InvariantViolated`
        on a gap."""
        if first > self.last_index + 1:
            raise InvariantViolated(f"group {self.group}: entry {first} after {self.last_index} leaves a gap")
        if self.snapshot is not None and first <= self.snapshot.index:
            raise InvariantViolated(f"group {self.group}: entry {first} lies below snapshot {self.snapshot.index}")
        if self.runs:
            del self.offsets[max(0, first - self.runs[0].first) :]
        while self.runs and self.runs[-1].last >= first:
            run = self.runs.pop()
            if run.first < first:
                self.runs.append(run.cut(run.first, first - 1))
        self.extend(first, last, term, segment, size_bytes, offsets)

    def extend(self, first: int, last: int, term: int, segment: int, size_bytes: int, offsets: Iterable[int]) -> None:
        """The entries [first, last] follow the last one."""
        self.offsets.extend(offsets)
        self._extend(first, last, term, segment, size_bytes)

    def _extend(self, first: int, last: int, term: int, segment: int, size_bytes: int) -> None:
        run = self.runs[-1] if self.runs else None
        if run is not None and (run.last + 1, run.term, run.segment) == (first, term, segment):
            self.runs[-1] = EntryRun(run.first, last, term, segment, run.size_bytes + size_bytes)
        else:
            self.runs.append(EntryRun(first, last, term, segment, size_bytes))

    def lies_in(self, index: int, term: int, segment: int) -> bool:
        """Whether that entry is live, and in that segment."""
        return any(run.first <= index <= run.last and (run.term, run.segment) == (term, segment) for run in self.runs)

    def move(self, index: int, segment: int, size_bytes: int, offset: int) -> None:
        """A COPY of that live entry was written to another segment."""
        self.offsets[index - self.runs[0].first] = offset
        runs, self.runs = self.runs, []
        for run in runs:
            if not run.first <= index <= run.last:
                self.runs.append(run)
                continue
            if run.first < index:
                self.runs.append(run.cut(run.first, index - 1))
            self._extend(index, index, run.term, segment, size_bytes)
            if index < run.last:
                self.runs.append(run.cut(index + 1, run.last))

    def install(self, meta: SnapshotMeta) -> bool:
        """A SNAPSHOT record is written. Returns whether the entries above it stay. It changes nothing if a newer
        snapshot was recorded before."""
        if self.snapshot is not None and meta.index < self.snapshot.index:
            return True
        keeps = self.holds(meta.index, meta.term)
        self.snapshot = meta
        if not keeps:
            self._drop_all()
        return keeps

    def mark(self, marks: Mark) -> None:
        """A MARK is written. The forgetful mark drops the log."""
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
        """Entries below that index are not live any more, except those that no durable snapshot covers."""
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
