"""Choose the appends for the next write to the log (a *flush*), and decide when they may be reported as complete.

Invariants:

* The appends of each consensus group are written in submission order (bug: hard_state_not_durable).
* A flush has at most `flush_bytes_max` bytes of payload or a single larger append, plus the small appends that pass.
* A group's hard state (term, vote and commit index) never waits behind other groups' payloads (W5 disk-reserve).
* A small append passes other groups' large ones, and takes its group's earlier appends along (C12 small-passes). At
  least every second flush continues with the oldest appends, so small ones cannot starve them.
* An append that fails on a full disk keeps its position in the queue. It can be overtaken only by appends of other
  groups that contain no commands, because those may use the log's reserved space. The record of a local snapshot
  also overtakes its own group, because it frees the space that the group waits for. An append that replaces
  its group's log takes the group's waiting appends along, because their entries need not be written any more.
* With `--durability replicated`, entries may be reported before they are synced (W8 durability). The size and age of
  unsynced data are limited. Terms, votes, configurations and snapshot records are always synced before they are
  reported. So are the records that create or delete a replica, and those that set or clear its forgetful flag (the flag
  means that entries may be lost).

For example, the disk is full, and the queue holds commands of group 1, a vote of group 1 and a vote of group 2, in that
order. Only the vote of group 2 is written. The vote of group 1 must stay behind the commands of its own group.

This module does no I/O, and its classes are not thread-safe.

A second log for small appends would need no passing, but recovery and the disk budget would have to cover two logs.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from paramserver.consensus.core.interface import EntryKind, GroupId
from paramserver.consensus.storage.interface import GroupAppend, without_replaced_entries

Waiting: TypeAlias = tuple[GroupAppend, Callable[[], None]]
"""An append and the callback to call when it is durable."""
SMALL_PER_FLUSH = 64
"""An append is small if a flush could hold this many of its size."""


class FlushQueue:
    """The appends that are waiting to be written."""

    __slots__ = ("_ahead", "_bytes", "_flush_bytes_max", "_passed", "_queue", "_queued", "_with_small")

    def __init__(self, flush_bytes_max: int) -> None:
        self._flush_bytes_max = flush_bytes_max
        self._queue: deque[Waiting] = deque()
        self._bytes = 0
        """The size of the payloads in `_queue`."""
        self._ahead: deque[Waiting] = deque()
        """Appends with hard state that skip the queue. An append may skip only if its group has nothing in `_queue`."""
        self._queued: Counter[GroupId] = Counter()
        """The number of appends that each group has in `_queue`."""
        self._with_small: dict[GroupId, Waiting] = {}
        """The last small append with entries that each group has in `_queue`."""
        self._passed = False
        """Whether the previous flush left older appends waiting."""

    def __len__(self) -> int:
        return len(self._queue) + len(self._ahead)

    def put(self, append: GroupAppend, done: Callable[[], None]) -> None:
        if append.hard_state is not None and append.fits_reserve and not self._queued[append.group]:
            self._ahead.append((append, done))
        else:
            self._queue.append((append, done))
            self._queued[append.group] += 1
            self._bytes += (size := append.payload_bytes)
            if append.entries and size <= self._flush_bytes_max // SMALL_PER_FLUSH:
                self._with_small[append.group] = self._queue[-1]

    def take(self) -> list[Waiting]:
        """Remove and return the appends for the next flush."""
        batch = list(self._ahead)
        self._ahead.clear()
        # An election waits for the hard state, and a full flush can take longer than the election may.
        bytes_max = self._flush_bytes_max // (16 if batch else 1)
        needs_oldest = not batch
        passed, self._passed = self._passed, False
        if self._with_small and self._bytes > bytes_max:
            batch += self._take_small(bytes_max, with_large=not passed)
            if batch and not passed:
                self._passed = True
                return batch
        room = bytes_max
        while self._queue:
            size = self._queue[0][0].payload_bytes
            if size > room and not needs_oldest:
                break
            room -= size
            needs_oldest = False
            batch.append(self._queue.popleft())
            self._left_queue(batch[-1], size)
        return batch

    def _take_small(self, bytes_max: int, *, with_large: bool) -> list[Waiting]:
        """Remove the small appends that follow no large one of their group.

        If there are none and `with_large` is set, remove the appends up to each group's last small one instead.
        """
        taken = self._take_up_to_small(self._flush_bytes_max // SMALL_PER_FLUSH, bytes_max // 4)
        return self._take_up_to_small(bytes_max, bytes_max) if with_large and not taken else taken

    def _take_up_to_small(self, append_bytes_max: int, room: int) -> list[Waiting]:
        taken, kept, behind = list[Waiting](), deque[Waiting](), set[GroupId]()
        for waiting in self._queue:
            group, size = waiting[0].group, waiting[0].payload_bytes
            if group in self._with_small and group not in behind and size <= min(append_bytes_max, room):
                room -= size
                taken.append(waiting)
                self._left_queue(waiting, size)
            else:
                behind.add(group)
                kept.append(waiting)
        self._queue = kept
        return taken

    def _left_queue(self, waiting: Waiting, size: int) -> None:
        group = waiting[0].group
        self._bytes -= size
        self._queued[group] -= 1
        if self._with_small.get(group) is waiting:
            del self._with_small[group]

    def take_for_reserve(self) -> list[Waiting]:
        """Remove and return the appends that may be written on a full disk."""
        batch, kept, behind = list(self._ahead), deque[Waiting](), set[GroupId]()
        self._ahead.clear()
        needed = without_replaced_entries([append for append, _ in self._queue])
        for waiting, append in zip(self._queue, needed, strict=True):
            if (append.group in behind and not append.overtakes) or not append.fits_reserve:
                behind.add(append.group)
                kept.append(waiting)
            else:
                self._left_queue(waiting, waiting[0].payload_bytes)
                batch.append(waiting)
        self._queue = kept
        return batch

    def put_back(self, batch: Sequence[Waiting]) -> None:
        """Put the appends of a failed flush back at the front of the queue."""
        for waiting in reversed(batch):
            self._queue.appendleft(waiting)
            self._queued[waiting[0].group] += 1
            self._bytes += waiting[0].payload_bytes


class DeferredSync:
    """The policy for reporting flushes before they are synced. Each server start creates a new instance."""

    def __init__(self, *, ms_max: int = 20, bytes_max: int = 8 << 20) -> None:
        """Set the limits. A sync is due after `ms_max` milliseconds, or when `bytes_max` bytes are unsynced."""
        self.ms_max = ms_max
        self.bytes_max = bytes_max
        self.bytes = 0
        """The payload bytes that have been reported but not yet synced."""
        self._promised: dict[GroupId, tuple[int, int]] = {}
        """The (term, vote) that each group synced most recently. It covers only syncs since the server started."""

    def may_follow(self, appends: Iterable[GroupAppend]) -> bool:
        """Return whether this flush may be reported as soon as it is written, with the sync following later.

        If the result is False, the caller must sync this flush and all earlier flushes before reporting it.
        """
        appends = list(appends)
        # Do not short-circuit, because each call also records the group's term and vote.
        follow = [self._only_entries(append) for append in appends]
        if not all(follow):
            return False
        self.bytes += sum(append.payload_bytes for append in appends)
        return True

    @property
    def due(self) -> bool:
        return self.bytes >= self.bytes_max

    def synced(self) -> None:
        self.bytes = 0

    def _only_entries(self, append: GroupAppend) -> bool:
        """Return whether the append changes nothing but ordinary entries and the commit index.

        This also records the term and vote, in order to detect the next change to them.
        """
        if append.tombstone or append.create:
            # The replica is being deleted or created, so any recorded term and vote belong to the group's old replica.
            self._promised.pop(append.group, None)
        state, known = append.hard_state, self._promised.get(append.group)
        if state is not None:
            self._promised[append.group] = (state.term, state.vote)
            if known != (state.term, state.vote):
                return False
        rare = (append.create, append.tombstone, append.forget, append.clear_forgetful, append.install)
        return not any(rare) and all(entry.kind is not EntryKind.CONFIGURATION for entry in append.entries)
