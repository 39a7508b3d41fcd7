"""Rebuild the state of one group by replaying its log records in write order. This module does no I/O.

The rules:

* An ENTRY record replaces all entries at or above its index. A COPY record affects only its own index.
* A SNAPSHOT record replaces all entries up to its index. The record also states whether the log contained the
  snapshot's last entry. If the log did not, the later entries are discarded too.
* A lost entry leaves a *hole*, until a later record replaces that entry.
* If a hole remains after the replay, the group keeps its snapshot and the entries before the first hole. It is marked
  *forgetful*, so that it does not vote until a leader has resynchronized it (W7 forgetful-replicas).

For example, a group has a snapshot at index 10 and entries 11 to 20, and entry 15 is corrupt. The group keeps entries
11 to 14 and is marked forgetful. If the log also has a later SNAPSHOT record for index 18, that snapshot covers the
hole. The group then keeps entries 19 and 20 and is not marked.
"""

from __future__ import annotations

from dataclasses import field, replace

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import EntryKind, GroupId, HardState, SnapshotMeta
from paramserver.consensus.storage.interface import Creation
from paramserver.consensus.storage.wal.records import Header, Kind
from paramserver.consensus.storage.wal.salvage import LostRange
from paramserver.consensus.storage.wal.tables import NO_MARKS, GroupRow, Mark

REPLACE = "its replica must be replaced (paramserver node replace, or paramserver group move)"


@dataclass(frozen=True, slots=True)
class Position:
    """The location and description of an entry's payload. `batch` is the number of the batch that contains it."""

    term: int
    kind: EntryKind
    segment: int
    offset: int
    length: int
    crc: int
    batch: int


@dataclass(frozen=True, slots=True)
class Hole:
    """A placeholder for a durable entry that is unreadable. `where` describes its location."""

    where: str


@dataclass(slots=True)
class GroupReplay:
    """The state of one group during replay."""

    group: GroupId
    hard_state: HardState = field(default_factory=HardState)
    snapshot: SnapshotMeta | None = None
    marks: Mark = NO_MARKS
    create: Creation | None = None
    log: dict[int, Position | Hole] = field(default_factory=dict)
    last: int = 0
    lost_hard_state: str = ""
    lost_snapshot: str = ""
    lost_create: str = ""
    lost_replica: int = 0
    """The replica ID from a lost CREATE record. The ID is still known because each batch ends with a list of its
    records.
    """
    uncertain: str = ""
    """The location of a lost batch of records with unknown contents, or an empty string.

    Entries after that batch become holes.
    """
    damage: str = ""
    """A one-line description of what is missing, or an empty string. `finish` sets it."""
    hit: bool = False
    """Whether the loss was discovered during this startup and not during an earlier one."""

    def apply_table(self, row: GroupRow, where: str) -> None:
        """Apply the group's row from the table at the start of a segment. Drop entries that the row does not list."""
        self.hard_state, self.snapshot, self.marks = row.hard_state, row.snapshot, row.marks
        self.create, self.lost_replica = row.create, 0
        self.lost_hard_state = self.lost_snapshot = self.lost_create = self.uncertain = ""
        self._drop_from(row.last_index + 1)
        self._drop_below(row.first_index)
        if row.first_index > row.last_index:
            return
        for index in range(row.first_index, row.last_index + 1):
            if index not in self.log:
                self.log[index] = Hole(f"listed in {where}, but not found")
        last = self.log[row.last_index]
        if isinstance(last, Position) and last.term != row.last_term:
            self.log[row.last_index] = Hole(f"its term differs from the term listed in {where}")
        self.last = max(self.last, row.last_index)

    def apply_entry(self, header: Header) -> None:
        """Apply an ENTRY or COPY record."""
        place: Position | Hole = Position(
            header.term,
            EntryKind(header.detail),
            header.segment,
            header.payload_offset,
            header.length,
            header.crc,
            header.batch,
        )
        if self.uncertain:
            # An earlier batch is unreadable, and it may have replaced some of the entries replayed so far. This entry
            # may be the successor of those replacements and not of the replayed entries, so treat it as lost.
            place = Hole(self.uncertain)
        if header.kind is Kind.ENTRY:
            self._drop_from(header.index)
        self._put(header.index, place)

    def apply_creation(self, create: Creation) -> None:
        self.create, self.lost_create, self.lost_replica = create, "", 0

    def apply_marks(self, marks: Mark) -> None:
        self.marks = marks
        if Mark.FORGETFUL in marks:
            self.snapshot, self.lost_snapshot, self.uncertain = None, "", ""
            self.hard_state = replace(self.hard_state, commit=0)
            self._drop_from(0)

    def apply_hard_state(self, state: HardState) -> None:
        self.hard_state, self.lost_hard_state = state, ""

    def apply_snapshot(self, meta: SnapshotMeta, *, keeps_above: bool) -> None:
        if self.snapshot is not None and meta.index < self.snapshot.index:
            return  # A newer snapshot has already been recorded.
        self.snapshot, self.lost_snapshot = meta, ""
        if keeps_above and not self.uncertain:
            self._drop_below(meta.index + 1)
        else:
            self._drop_from(0)
            if not keeps_above:
                self.uncertain = ""
        self.last = max(self.last, meta.index)

    def apply_loss(self, lost: LostRange) -> None:
        """Account for unreadable records whose kind and indexes are known."""
        where = f"segment {lost.segment} offset {lost.offset}"
        if lost.kind is Kind.HARD_STATE:
            self.lost_hard_state = where
        elif lost.kind is Kind.CREATE:
            self.lost_create, self.lost_replica = where, lost.first
        elif lost.kind is Kind.MARK:
            self.apply_marks(Mark(lost.detail))
        elif lost.kind is Kind.SNAPSHOT:
            if self.snapshot is not None and lost.first < self.snapshot.index:
                return
            self.lost_snapshot = where
            if lost.detail == 0:
                self._drop_from(0)
                self.last = lost.first
        else:
            if lost.kind is Kind.ENTRY:
                self._drop_from(lost.first)
            for index in range(lost.first, lost.last + 1):
                self._put(index, Hole(where))

    def apply_unknown_loss(self, where: str) -> None:
        """Account for a durable batch that is completely unreadable and may have held any record of this group."""
        self.uncertain = self.lost_hard_state = where

    @property
    def replica(self) -> int:
        """The ID of the replica that owns this log, according to its CREATE record.

        It is 0 if the replica has no such record because it was created together with the cluster. It is also 0 if
        corruption has hidden the record.
        """
        return self.create.replica if self.create is not None else self.lost_replica

    def finish(self) -> None:
        """Complete the replay by dropping the entries that the snapshot covers.

        If anything is missing, mark the group as forgetful and keep only the entries before the first hole.
        """
        if self.snapshot is not None:
            self._drop_below(self.snapshot.index + 1)
        problems = self._problems()
        if problems:
            self.hit = True
            self.marks |= Mark.FORGETFUL
            if self.lost_hard_state or self.lost_create:
                self.marks |= Mark.HARD_STATE_LOST
            if self.lost_snapshot:
                self.snapshot = None
            self.log = dict(self.prefix())
            self.last = max(self.log, default=self.snapshot.index if self.snapshot is not None else 0)
        elif Mark.FORGETFUL in self.marks:
            problems.append("marked by an earlier start")
        if Mark.FORGETFUL in self.marks:
            self.hard_state = replace(self.hard_state, commit=min(self.hard_state.commit, self._end()))
        if Mark.HARD_STATE_LOST in self.marks:
            problems.append(f"its term and vote may be lost, so it must not run under its old id: {REPLACE}")
        self.damage = f"group {self.group}: " + "; ".join(problems) if problems else ""

    def mark_forgetful(self, why: str) -> None:
        """Mark the group as forgetful, because entries may be missing from the end of its log without any trace.

        Call this after `finish`. The term and vote are assumed to be intact. A group in term 0 has never acknowledged
        anything, so it is not marked.
        """
        if not self.hard_state.term or Mark.FORGETFUL in self.marks:
            return
        self.hit = True
        self.marks |= Mark.FORGETFUL
        self.hard_state = replace(self.hard_state, commit=min(self.hard_state.commit, self._end()))
        self.damage = f"group {self.group}: {why}"

    def _end(self) -> int:
        return max(self.log, default=self.snapshot.index if self.snapshot is not None else 0)

    def _problems(self) -> list[str]:
        problems = []
        if self.lost_create:
            problems.append(f"the creation record of its replica is damaged ({self.lost_create})")
        if self.uncertain:
            problems.append(f"a batch that may have held any of its records is damaged ({self.uncertain})")
        elif self.lost_hard_state:
            problems.append(f"its term and vote are damaged ({self.lost_hard_state})")
        if self.lost_snapshot:
            problems.append(f"a snapshot's record is damaged ({self.lost_snapshot})")
        holes = [index for index in sorted(self.log) if isinstance(self.log[index], Hole)]
        if holes:
            first = self.log[holes[0]]
            where = first.where if isinstance(first, Hole) else ""
            problems.append(f"{len(holes)} log entries from index {holes[0]} on are damaged or missing ({where})")
        elif self.log and self._gap():
            problems.append(f"log entries before index {self._gap()} are missing")
        return problems

    def prefix(self) -> list[tuple[int, Position]]:
        """Return the consecutive readable entries after the snapshot. Without a snapshot, they start at index 1."""
        found: list[tuple[int, Position]] = []
        index = self.snapshot.index + 1 if self.snapshot is not None else 1
        while isinstance(place := self.log.get(index), Position):
            found.append((index, place))
            index += 1
        return found

    def _gap(self) -> int:
        """Return the index of the first entry after a gap, or 0 if there is no gap."""
        expected = self.snapshot.index + 1 if self.snapshot is not None else 1
        for index in sorted(self.log):
            if index != expected:
                return index
            expected += 1
        return 0

    def _put(self, index: int, place: Position | Hole) -> None:
        self.log[index] = place
        self.last = max(self.last, index)

    def _drop_from(self, index: int) -> None:
        if self.last - index > len(self.log):
            for held in [held for held in self.log if held >= index]:
                del self.log[held]
        else:
            for held in range(index, self.last + 1):
                self.log.pop(held, None)
        self.last = max(0, min(self.last, index - 1))

    def _drop_below(self, index: int) -> None:
        for held in [held for held in self.log if held < index]:
            del self.log[held]
