"""Hold one replica's log in memory and track how much of it is durable.

The log holds the entries above a base index, which compaction raises, and the newest snapshot's metadata. It has three
cursors. Entries up to `issued` have been handed to the host for writing. Entries up to `flushed` are durable. Entries
up to `unloaded` have their payloads only on disk.

Invariants:

* Entries are contiguous, and their terms never decrease. The base index is at most the snapshot index.
* Only durable entries are unloaded.
* `flushed` counts only entries that are still in the log. See `Log._clip_writing` (bug: late_acknowledgement).
* The `Membership` object always reflects the configuration entries that are currently in the log (bugs:
  configuration_effective_at_apply, snapshot_keeps_stale_configuration).
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Sequence
from operator import attrgetter

from paramserver.consensus.core.configuration import encode_configuration
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.consensus.core.interface import Entry, EntryKind, Payload, SnapshotMeta
from paramserver.consensus.core.replica.membership import Membership

_term = attrgetter("term")
ENTRIES_MAX = 2048
"""The maximum number of entries handed out at once. A frame has 64 KiB for their headers."""


def payload_bytes(payload: Payload) -> int:
    return payload.nbytes if isinstance(payload, memoryview) else len(payload)


def size_of(entry: Entry) -> int:
    """Return the payload size of an entry in bytes, even if the payload is only on disk."""
    return entry.stored_bytes or memoryview(entry.payload).nbytes


def follow_on(entries: Sequence[Entry], *, previous_index: int, previous_term: int) -> bool:
    """Return whether the entries directly follow the given position, without gaps and without a decreasing term."""
    index, term = previous_index, previous_term
    for entry in entries:
        index += 1
        if entry.index != index or entry.term < term:
            return False
        term = entry.term
    return True


class Log:
    __slots__ = (
        "_ends",
        "_entries",
        "_membership",
        "_writing",
        "base_index",
        "base_term",
        "flushed",
        "install",
        "issued",
        "last_index",
        "snapshot",
        "unloaded",
    )

    def __init__(self, entries: Sequence[Entry], snapshot: SnapshotMeta | None, membership: Membership) -> None:
        """Build the log from the entries and snapshot that recovery found on disk.

        `membership` starts with the replica's initial configuration, and the log keeps it up to date. Raises
        `InvariantViolated` if the entries and the snapshot contradict each other.
        """
        self.snapshot = snapshot
        self.base_index, self.base_term = (snapshot.index, snapshot.term) if snapshot else (0, 0)
        kept = list(entries)
        if kept and kept[-1].index < self.base_index:
            kept = []  # The snapshot covers all entries.
        if kept and kept[0].index <= self.base_index:
            # The log still has entries that the snapshot covers, which were kept for slow followers. The first of these
            # entries becomes the base.
            self.base_index, self.base_term = kept[0].index, kept[0].term
            del kept[0]
        if not follow_on(kept, previous_index=self.base_index, previous_term=self.base_term):
            raise InvariantViolated(f"recovered entries do not follow ({self.base_index}, {self.base_term}) in order")
        self._entries: list[Entry] = []
        self._ends = [0]
        """Running totals of payload bytes, from an arbitrary origin. `_ends[i]` is the total before `_entries[i]`, and
        the last item is the total after the last entry.
        """
        self.last_index = self.base_index
        self._membership = membership
        if snapshot is not None:
            membership.restored(snapshot.index, snapshot.configuration)
        self._extend(kept)
        if snapshot is not None and self.term(snapshot.index) != snapshot.term:
            raise InvariantViolated(f"recovered log disagrees with its snapshot at index {snapshot.index}")
        self.install: SnapshotMeta | None = None
        """A snapshot that has replaced the log, until it is handed to the host for writing."""
        self.issued = self.flushed = self.last_index
        self.unloaded = max((entry.index for entry in kept if entry.stored_bytes), default=self.base_index)
        """The payloads of commands up to this index are not in memory."""
        self._writing: deque[tuple[int, int]] = deque()
        """The number of each write in progress, and the index up to which the log is durable once it completes."""

    # --- reading ----------------------------------------------------------------------------------------------------

    @property
    def first_index(self) -> int:
        return self.base_index + 1

    @property
    def last_term(self) -> int:
        return self._entries[-1].term if self._entries else self.base_term

    @property
    def snapshot_index(self) -> int:
        return self.snapshot.index if self.snapshot else 0

    def term(self, index: int) -> int | None:
        """Return the term of the entry at `index`, or None if the entry was compacted or does not exist yet."""
        offset = index - self.base_index
        if 0 < offset <= len(self._entries):
            return self._entries[offset - 1].term
        return self.base_term if offset == 0 else None

    def entry(self, index: int) -> Entry | None:
        offset = index - self.base_index
        return self._entries[offset - 1] if 0 < offset <= len(self._entries) else None

    def slice(
        self, first: int, *, last: int | None = None, bytes_max: int, at_least_one: bool = True
    ) -> tuple[Entry, ...]:
        """Return the entries from `first` to `last` (by default, to the end of the log) as a new tuple.

        The result is limited to `ENTRIES_MAX` entries and `bytes_max` payload bytes. With `at_least_one`, the first
        entry is returned even if it is larger. `first` must not be compacted.
        """
        start = first - self.base_index - 1
        if start < 0:
            raise InvariantViolated(f"entry {first} was requested, but the log starts at {self.first_index}")
        entries, ends = self._entries, self._ends
        limit = len(entries) if last is None else min(len(entries), last - self.base_index)
        limit = min(limit, start + ENTRIES_MAX)
        if start >= limit:
            return ()
        stop = bisect_right(ends, ends[start] + bytes_max, start + 1, limit + 1) - 1
        return tuple(entries[start : max(stop, start + at_least_one)])

    def bytes_above(self, index: int) -> int:
        """Return the total payload size of the entries above `index`."""
        return self._ends[-1] - self._ends[min(max(0, index - self.base_index), len(self._entries))]

    def bytes_between(self, previous: int, last: int) -> int:
        """Return the total payload size of the entries above `previous` and up to `last`, which the log must hold."""
        return self._ends[last - self.base_index] - self._ends[previous - self.base_index]

    def before_newest(self, bytes_max: int) -> int:
        """Return the lowest index above which the log holds at most `bytes_max` payload bytes."""
        return self.base_index + bisect_left(self._ends, self._ends[-1] - bytes_max)

    def start_of_term(self, term: int) -> int:
        """Return the index of the first retained entry whose term is at least `term`, or `last_index + 1` if none
        is."""
        return self.first_index + bisect_left(self._entries, term, key=_term)

    def last_up_to(self, index: int, term: int) -> int:
        """Return the highest index at which this log can match another log.

        The other log's entry at `index` has the term `term`.

        If no retained entry qualifies, the result is at most the base index.
        """
        return min(index, self.start_of_term(term + 1) - 1)

    # --- writing ----------------------------------------------------------------------------------------------------

    def append(self, entry: Entry) -> None:
        """Add a leader's own entry at the end."""
        if entry.index != self.last_index + 1 or entry.term < self.last_term:
            raise InvariantViolated(
                f"entry ({entry.term}, {entry.index}) can't follow ({self.last_term}, {self.last_index})"
            )
        self._extend((entry,))

    def merge(self, entries: Sequence[Entry], *, commit_index: int) -> None:
        """Append the leader's entries, truncating the log only at a conflict (Raft section 5.3).

        The caller has checked that the log holds the entry before `entries`. A conflict is an entry with the same index
        and a different term.

        Example: entries 1 to 4 have terms [1, 1, 2, 2]. A delayed request with entry 2 of term 1 changes nothing.
        Entries 3 and 4 must stay, because they may have been acknowledged. A request with entry 3 of term 3 conflicts,
        and the terms become [1, 1, 3].
        """
        new = self._first_new(entries)
        if new == len(entries):
            return
        if entries[new].index <= self.last_index:
            self._truncate(entries[new].index, commit_index=commit_index)
        self._extend(entries[new:])

    def _extend(self, entries: Sequence[Entry]) -> None:
        """Add the entries, and activate each configuration at once (bug: configuration_effective_at_apply)."""
        for entry in entries:
            self._entries.append(entry)
            self._ends.append(self._ends[-1] + size_of(entry))
            self.last_index = entry.index
            if entry.kind is EntryKind.CONFIGURATION and entry.index > self.snapshot_index:
                self._membership.appended(entry)

    def _first_new(self, entries: Sequence[Entry]) -> int:
        """Return the position in `entries` of the first entry that this log lacks (bug: truncate_on_append)."""
        for position, entry in enumerate(entries):
            if entry.index > self.last_index or self.term(entry.index) != entry.term:
                return position
        return len(entries)

    def _truncate(self, index: int, *, commit_index: int) -> None:
        """Remove the entries at and above `index`."""
        if index <= commit_index:
            raise InvariantViolated(f"the leader's log disagrees at {index}, which is committed (up to {commit_index})")
        del self._entries[index - self.base_index - 1 :]
        del self._ends[index - self.base_index :]
        self.last_index = index - 1
        self.issued = min(self.issued, index - 1)
        self.flushed = min(self.flushed, index - 1)
        self.unloaded = min(self.unloaded, index - 1)
        self._clip_writing(index - 1)
        self._membership.truncated(index - 1)

    def _clip_writing(self, last_index: int) -> None:
        """Stop writes in progress from marking entries above `last_index` as durable (bug: late_acknowledgement).

        Example: batch 5 is writing entries 8 to 10 when a new leader overwrites entry 9. When batch 5 completes,
        `flushed` rises only to 8, because the new entry 9 is not on disk yet. The limit of 8 remains even if a later
        leader sends the original entries 9 and 10 again.
        """
        self._writing = deque((number, min(index, last_index)) for number, index in self._writing)

    def restore(self, meta: SnapshotMeta, *, commit_index: int) -> None:
        """Replace the entire log with a snapshot. The snapshot counts as durable once its write batch completes."""
        # The snapshot contains all committed entries, but it may disagree with this log's uncommitted entries.
        self.flushed = min(self.flushed, commit_index)
        self._clip_writing(commit_index)
        self._entries, self._ends = [], [0]
        self.base_index, self.base_term = meta.index, meta.term
        self.snapshot = self.install = meta
        self.last_index = self.issued = self.unloaded = meta.index
        self._membership.restored(meta.index, meta.configuration)

    def compact(self, meta: SnapshotMeta, *, keep_from: int) -> None:
        """Discard the entries below `keep_from` (at most `meta.index + 1`), which the durable snapshot covers."""
        if keep_from > meta.index + 1 or self.term(meta.index) != meta.term:
            raise InvariantViolated(f"snapshot ({meta.term}, {meta.index}) does not fit the log, keep from {keep_from}")
        self.snapshot = meta
        base = max(keep_from - 1, self.base_index)
        term = self.term(base)
        if term is None:
            raise InvariantViolated(f"log can't be kept from {keep_from}: it ends at {self.last_index}")
        self._check_configuration(meta)
        self._membership.compacted(meta.index)
        del self._entries[: base - self.base_index]
        del self._ends[: base - self.base_index]
        self.base_index, self.base_term = base, term

    def _check_configuration(self, meta: SnapshotMeta) -> None:
        """Check that the snapshot holds the configuration that was active at its index (bug:
        snapshot_keeps_stale_configuration).
        """
        found = self._membership.at(meta.index)
        if encode_configuration(meta.configuration) != encode_configuration(found):
            raise InvariantViolated(
                f"snapshot at {meta.index} names configuration {meta.configuration}, the log says {found}"
            )

    # --- memory -----------------------------------------------------------------------------------------------------

    def unload(self, up_to: int) -> None:
        """Drop the payloads of durable commands up to `up_to` from memory. The host's log on disk keeps them.

        Configuration entries keep their payloads, because the membership depends on them.
        """
        up_to, entries, base = min(up_to, self.flushed), self._entries, self.base_index
        for position in range(max(0, self.unloaded - base), up_to - base):
            entries[position] = entries[position].left_out()
        self.unloaded = max(self.unloaded, up_to)

    # --- durability -------------------------------------------------------------------------------------------------

    def issue(self, number: int, *, bytes_max: int) -> tuple[SnapshotMeta | None, tuple[Entry, ...]]:
        """Return the snapshot metadata or the entries to write in batch `number`.

        A snapshot gets a batch of its own. On a full disk, its record frees the space that the entries need.
        """
        install, self.install = self.install, None
        entries: tuple[Entry, ...] = ()
        if install is None and self.issued < self.last_index:
            entries = self.slice(self.issued + 1, bytes_max=bytes_max)
            self.issued = entries[-1].index
        if install is not None or entries:
            self._writing.append((number, self.issued))
        return install, entries

    def durable(self, number: int) -> None:
        """Record that all batches up to `number` are durable."""
        while self._writing and self._writing[0][0] <= number:
            self.flushed = max(self.flushed, self._writing.popleft()[1])
