"""Which appends go into the next flush of the log, and which flushes may be reported before they are synced.

Owns the order of the appends that wait, and what may be written when the disk is full. Invariants:

* the appends of a group are written in the order in which they came (bug: hard_state_not_durable);
* a flush takes at most `flush_bytes_max` payload bytes, or one append that is larger;
* hard state never waits behind the payload of other groups (W5 disk-reserve);
* an append that a full disk turned away keeps its place. Only appends that the reserve may hold pass it, and none of
  its own group;
* under durability `replicated` (W8 durability) only entries are reported before they are synced, never terms, votes,
  configurations, creations, marks, tombstones or snapshot records; and the unsynced bytes, and their age, are bounded.

Must not know: threads, disks, clocks.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from paramserver.consensus.core.interface import EntryKind, GroupId
from paramserver.consensus.core.replica.log import size_of
from paramserver.consensus.storage.interface import GroupAppend

Waiting: TypeAlias = tuple[GroupAppend, Callable[[], None]]
"""An append, and the callback for when it is durable."""


def fits_reserve(append: GroupAppend) -> bool:
    """Whether it is written even when the disk is full: hard state, no-ops, configurations, all but commands."""
    return all(entry.kind is not EntryKind.NORMAL for entry in append.entries)


class FlushQueue:
    """Not for several threads at once."""

    __slots__ = ("_ahead", "_flush_bytes_max", "_queue", "_queued")

    def __init__(self, flush_bytes_max: int) -> None:
        self._flush_bytes_max = flush_bytes_max
        self._queue: deque[Waiting] = deque()
        self._ahead: deque[Waiting] = deque()
        """Hard state that goes into the next flush before `_queue`, of groups that had nothing in `_queue` when it
        came."""
        self._queued: Counter[GroupId] = Counter()
        """Appends of each group in `_queue`."""

    def __len__(self) -> int:
        return len(self._queue) + len(self._ahead)

    def put(self, append: GroupAppend, done: Callable[[], None]) -> None:
        if append.hard_state is not None and fits_reserve(append) and not self._queued[append.group]:
            self._ahead.append((append, done))
        else:
            self._queue.append((append, done))
            self._queued[append.group] += 1

    def take(self) -> list[Waiting]:
        """The next flush."""
        batch = list(self._ahead)
        self._ahead.clear()
        size = 0
        while self._queue:
            size += sum(map(size_of, self._queue[0][0].entries))
            if batch and size > self._flush_bytes_max:
                break
            batch.append(self._queue.popleft())
            self._queued[batch[-1][0].group] -= 1
        return batch

    def take_for_reserve(self) -> list[Waiting]:
        """The next flush on a full disk."""
        batch, kept, behind = list(self._ahead), deque[Waiting](), set[GroupId]()
        self._ahead.clear()
        for waiting in self._queue:
            append = waiting[0]
            if append.group in behind or not fits_reserve(append):
                behind.add(append.group)
                kept.append(waiting)
            else:
                self._queued[append.group] -= 1
                batch.append(waiting)
        self._queue = kept
        return batch

    def put_back(self, batch: Sequence[Waiting]) -> None:
        """A flush could not be written: its appends are the next ones again."""
        for waiting in reversed(batch):
            self._queue.appendleft(waiting)
            self._queued[waiting[0].group] += 1


class DeferredSync:
    """Decides which flushes are reported before they are synced. Made anew at each start. Not for several threads at
    once."""

    def __init__(self, *, ms_max: int = 20, bytes_max: int = 8 << 20) -> None:
        """Written entries are synced at the latest after `ms_max`, or when they are `bytes_max` together."""
        self.ms_max = ms_max
        self.bytes_max = bytes_max
        self.bytes = 0
        """Payload that was reported and is not synced yet."""
        self._promised: dict[GroupId, tuple[int, int]] = {}
        """Term and vote of each group that were synced since the start."""

    def may_follow(self, appends: Iterable[GroupAppend]) -> bool:
        """Whether this flush may be reported once it is written. Otherwise it is synced first, with everything before
        it."""
        appends = list(appends)
        follow = [self._only_entries(append) for append in appends]  # A list, because each call also notes the vote.
        if not all(follow):
            return False
        self.bytes += sum(size_of(entry) for append in appends for entry in append.entries)
        return True

    @property
    def due(self) -> bool:
        return self.bytes >= self.bytes_max

    def synced(self) -> None:
        self.bytes = 0

    def _only_entries(self, append: GroupAppend) -> bool:
        """Whether the append holds nothing but entries of commands. Notes term and vote, because an append with new
        ones must be synced."""
        if append.tombstone or append.create:
            self._promised.pop(append.group, None)  # Those were another replica's.
        state, known = append.hard_state, self._promised.get(append.group)
        if state is not None:
            self._promised[append.group] = (state.term, state.vote)
            if known != (state.term, state.vote):
                return False
        rare = (append.create, append.tombstone, append.forget, append.clear_forgetful, append.install)
        return not any(rare) and all(entry.kind is not EntryKind.CONFIGURATION for entry in append.entries)
