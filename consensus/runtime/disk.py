"""Decide how a corrupt, full or stalled disk affects the replicas of a node.

* Corrupt: A replica that may have lost its vote never runs again under the same ID.
* Full: The node proposes only small, urgent commands, such as the deletion of a model. When almost no space remains, it
  also drops messages that carry larger commands from leaders. The remaining space is kept for entries that were already
  accepted (W5 disk-reserve).
* Stalled: No write has completed for longer than the recent writes can explain. Waiting for free space does not count.
  The time is measured in ticks, so a pause of the whole process is not blamed on the disk. The node's leaders give up
  leadership if the other disks are making progress (bug: stalled_leader_stays, C10 busy-is-not-failed).

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from paramserver.consensus.core.interface import AppendRequest, Entry, EntryKind, GroupId
from paramserver.consensus.core.replica.log import size_of
from paramserver.consensus.runtime.interface import Clock, LogWriter
from paramserver.consensus.runtime.options import RuntimeOptions
from paramserver.consensus.storage.interface import GroupAppend, RecoveredGroup
from paramserver.consensus.storage.space import LogSpace
from paramserver.consensus.transport.interface import TransportMessage

LOAD_MS = 100
"""The time over which earlier writes stop counting as a reason for a slow write."""
BUSY_SHARE_MS = 5000
LARGE_ENTRY_BYTES = 64 << 10
HUNG_MS = 5000
"""After a stall of this length, leadership moves in any case. The followers may be waiting for reads from this disk."""


def problem_of_disk(recovered: RecoveredGroup | None, *, damage: str) -> str:
    """Return the reason why the recovered replica must not run, or an empty string if it may run.

    `damage` is `Recovery.damage`, which describes corruption that cannot be attributed to specific groups.
    """
    if recovered is None:
        # The log has no record of this replica. If part of the log is corrupt, that part may have held its vote.
        return damage
    return recovered.damage if recovered.hard_state_lost else ""


def owner_unknown(recovered: RecoveredGroup) -> bool:
    """Return whether corruption makes it impossible to tell which replica the log belongs to.

    The log could belong to the replica that was created with the cluster, or to a replica that was added later. Neither
    may run with this log.
    """
    return recovered.create is None and recovered.hard_state_lost


def without_log(recovered: RecoveredGroup, *, damage: str) -> RecoveredGroup:
    """Return the state that a replica starts with if its snapshot is unreadable. Only the term and vote are kept.

    The caller must durably record the loss with `GroupAppend.forget` before starting the replica.
    """
    return replace(
        recovered,
        hard_state=replace(recovered.hard_state, commit=0),
        snapshot=None,
        entries=(),
        forgetful=True,
        damage=damage,
    )


def brings_commands(message: TransportMessage) -> bool:
    """Return whether the message carries commands. Dropping such a message is safe, because the leader resends it."""
    return isinstance(message, AppendRequest) and any(entry.kind is EntryKind.NORMAL for entry in message.entries)


def are_small(entries: Sequence[Entry], options: RuntimeOptions) -> bool:
    """Return whether the entries may be urgent commands. A follower can tell that only by their sizes."""
    sizes = list(map(size_of, entries))
    return max(sizes, default=0) <= options.small_command_bytes and sum(sizes) <= 32 * options.small_command_bytes


class WatchedWriter:
    """A `LogWriter` that delegates to another writer and detects when that writer stalls."""

    def __init__(self, writer: LogWriter, options: RuntimeOptions, clock: Clock) -> None:
        self._writer = writer
        self.full, self.exhausted = writer.full, writer.exhausted
        self._clock = clock
        self._options = options
        self._waiting = self._waiting_bytes = self._entries = self._entries_max = 0
        self._load_bytes = 0.0
        self._quiet_ms = self._outrun_ms = 0
        self.stalled = False
        self.outrun = False
        """Whether the disk has stalled while other nodes commit without it, or for so long that it has hung."""
        self.busy_share = 0.0
        """The share of the last seconds in which writes were pending."""
        self.entry_bytes = self.squared_entry_bytes = 0
        """The sums of the sizes of all submitted entries, and of their squares."""
        self.typical_entry_bytes = 1.0
        """The mean size of the recent entries, weighted by their sizes. `policies/usage.py` keeps this current."""
        self.backlog_ms = 0.0
        """The total time with pending entries. Less than a typical entry counts in proportion."""
        self._counted_ms = clock.now_ms()

    def submit(self, append: GroupAppend, done: Callable[[], None]) -> None:
        self._count_backlog()
        size = large = 0
        for entry in append.entries:
            length = len(entry.payload)
            size += length
            large += length >= LARGE_ENTRY_BYTES
            self.squared_entry_bytes += length * length
        self.entry_bytes += size
        self._waiting += 1
        self._waiting_bytes += size
        self._entries += large
        self._entries_max = max(self._entries_max, self._entries)
        self.note_load(size)
        self._writer.submit(append, partial(self._durable, size, large, done))

    def _durable(self, size: int, large: int, done: Callable[[], None]) -> None:
        self._count_backlog()
        self._waiting -= 1
        self._waiting_bytes -= size
        self._entries -= large
        self._quiet_ms = 0
        done()

    def _count_backlog(self) -> None:
        now_ms = self._clock.now_ms()
        elapsed_ms, self._counted_ms = now_ms - self._counted_ms, now_ms
        # Every tick counts the time, so a longer gap is a pause of the process. A disk that denies writes is not slow.
        if self._waiting_bytes and elapsed_ms <= self._options.stall_ms and not self._writer.exhausted():
            self.backlog_ms += elapsed_ms * min(1.0, self._waiting_bytes / self.typical_entry_bytes)

    def release(self, group: GroupId, below_index: int) -> None:
        self._writer.release(group, below_index)

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        return self._writer.load(group, entries)

    @property
    def space(self) -> LogSpace:
        return self._writer.space

    @property
    def durable_entry_bytes(self) -> int:
        """The sum of the sizes of all entries that have become durable."""
        return self.entry_bytes - self._waiting_bytes

    @property
    def busy(self) -> bool:
        """Whether any submitted append is not yet durable."""
        return self._waiting > 0

    def queued_entries_max(self) -> int:
        """Return the most large entries that have waited for the disk at once since the previous call."""
        most, self._entries_max = self._entries_max, self._entries
        return most

    def note_load(self, size: int) -> None:
        """Record a write of that size to the log or a snapshot, for which other writes may have to wait."""
        self._load_bytes = min(self._load_bytes + size, self._options.burst_bytes)

    def tick(self, elapsed_ms: int, *, outrun: Callable[[], bool]) -> bool:
        """Account for the elapsed time, and return whether `self.outrun` changed.

        `outrun` returns whether other nodes have committed entries that this node has not stored yet.
        """
        self._count_backlog()
        waits = self.busy and not self._writer.full()
        self.busy_share += (waits - self.busy_share) * min(1, elapsed_ms / BUSY_SHARE_MS)
        if not self._quiet_ms:
            self._load_bytes -= self._load_bytes * min(1, elapsed_ms / LOAD_MS)
            elapsed_ms = min(elapsed_ms, self._options.tick_ms)  # The wait may have begun just now.
        self._quiet_ms = self._quiet_ms + elapsed_ms if waits else 0
        limit_ms = self._limit_ms()
        self._outrun_ms = self._outrun_ms + elapsed_ms if self._quiet_ms > limit_ms // 2 and outrun() else 0
        self.stalled = self._quiet_ms > limit_ms
        helps = self._outrun_ms >= limit_ms // 3 or self._quiet_ms > limit_ms + HUNG_MS
        before, self.outrun = self.outrun, self.stalled and (helps or self.outrun)
        return self.outrun != before

    def _limit_ms(self) -> int:
        options = self._options
        load_bytes = min(max(self._load_bytes, self._waiting_bytes), options.burst_bytes)
        return options.storage_stall_ms + int(options.busy_stall_ms * load_bytes / options.burst_bytes)
