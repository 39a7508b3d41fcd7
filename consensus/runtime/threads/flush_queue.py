"""Choose the appends for the next write to the log (a *flush*), and decide when they may be reported as complete.

Invariants:

* The appends of each consensus group are written in submission order (bug: hard_state_not_durable).
* A flush has at most `flush_bytes_max` bytes of payload, unless it consists of a single larger append.
* A group's hard state (term, vote and commit index) never waits behind other groups' payloads (W5 disk-reserve).
* An append that fails on a full disk keeps its position in the queue. It can be overtaken only by appends of other
  groups that contain no commands, because those may use the log's reserved space. The record of a local snapshot
  also overtakes its own group, because it frees the space that the group waits for.
* With `--durability replicated`, entries may be reported before they are synced (W8 durability). The size and age of
  unsynced data are limited. Terms, votes, configurations and snapshot records are always synced before they are
  reported. So are the records that create or delete a replica, and those that set or clear its forgetful flag (the flag
  means that entries may be lost).

For example, the disk is full, and the queue holds commands of group 1, a vote of group 1 and a vote of group 2, in that
order. Only the vote of group 2 is written. The vote of group 1 must stay behind the commands of its own group.

This module does no I/O, and its classes are not thread-safe.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from paramserver.consensus.core.interface import EntryKind, GroupId
from paramserver.consensus.core.replica.log import size_of
from paramserver.consensus.storage.interface import GroupAppend

Waiting: TypeAlias = tuple[GroupAppend, Callable[[], None]]
"""An append and the callback to call when it is durable."""


class FlushQueue:
    """The appends that are waiting to be written."""

    __slots__ = ("_ahead", "_flush_bytes_max", "_queue", "_queued")

    def __init__(self, flush_bytes_max: int) -> None:
        self._flush_bytes_max = flush_bytes_max
        self._queue: deque[Waiting] = deque()
        self._ahead: deque[Waiting] = deque()
        """Appends with hard state that skip the queue. An append may skip only if its group has nothing in `_queue`."""
        self._queued: Counter[GroupId] = Counter()
        """The number of appends that each group has in `_queue`."""

    def __len__(self) -> int:
        return len(self._queue) + len(self._ahead)

    def put(self, append: GroupAppend, done: Callable[[], None]) -> None:
        if append.hard_state is not None and append.fits_reserve and not self._queued[append.group]:
            self._ahead.append((append, done))
        else:
            self._queue.append((append, done))
            self._queued[append.group] += 1

    def take(self) -> list[Waiting]:
        """Remove and return the appends for the next flush."""
        batch = list(self._ahead)
        self._ahead.clear()
        # An election waits for the hard state, and a full flush can take longer than the election may.
        size, bytes_max = 0, self._flush_bytes_max // (16 if batch else 1)
        while self._queue:
            size += sum(map(size_of, self._queue[0][0].entries))
            if batch and size > bytes_max:
                break
            batch.append(self._queue.popleft())
            self._queued[batch[-1][0].group] -= 1
        return batch

    def take_for_reserve(self) -> list[Waiting]:
        """Remove and return the appends that may be written on a full disk."""
        batch, kept, behind = list(self._ahead), deque[Waiting](), set[GroupId]()
        self._ahead.clear()
        for waiting in self._queue:
            append = waiting[0]
            if (append.group in behind and not append.overtakes) or not append.fits_reserve:
                behind.add(append.group)
                kept.append(waiting)
            else:
                self._queued[append.group] -= 1
                batch.append(waiting)
        self._queue = kept
        return batch

    def put_back(self, batch: Sequence[Waiting]) -> None:
        """Put the appends of a failed flush back at the front of the queue."""
        for waiting in reversed(batch):
            self._queue.appendleft(waiting)
            self._queued[waiting[0].group] += 1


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
        self.bytes += sum(size_of(entry) for append in appends for entry in append.entries)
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
