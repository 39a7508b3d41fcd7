"""Decide how a corrupt, full or stalled disk affects the replicas of a node.

* Corrupt: A replica that may have lost its vote never runs again under the same ID.
* Full: The node proposes no new commands. When almost no space remains, it also drops messages that carry commands from
  leaders. It still handles all other messages. The remaining space is kept for entries that were already accepted (W5
  disk-reserve).
* Stalled: A leader gives up leadership if its writes make no progress (bug: stalled_leader_stays). Waiting for free
  space does not count as a stall. The time without progress is measured in ticks, so a pause of the whole process is
  not blamed on the disk.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace

from paramserver.consensus.core.interface import AppendRequest, Entry, EntryKind, GroupId
from paramserver.consensus.runtime.interface import LogWriter
from paramserver.consensus.storage.interface import GroupAppend, RecoveredGroup
from paramserver.consensus.transport.interface import TransportMessage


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


class WatchedWriter:
    """A `LogWriter` that delegates to another writer and detects when that writer stalls."""

    __slots__ = ("_quiet_ms", "_waiting", "_writer", "stalled")

    def __init__(self, writer: LogWriter) -> None:
        self._writer = writer
        self._waiting = 0
        self._quiet_ms = 0
        self.stalled = False

    def submit(self, append: GroupAppend, done: Callable[[], None]) -> None:
        self._waiting += 1

        def durable() -> None:
            self._waiting -= 1
            self._quiet_ms = 0
            done()

        self._writer.submit(append, durable)

    def release(self, group: GroupId, below_index: int) -> None:
        self._writer.release(group, below_index)

    def load(self, group: GroupId, entries: Sequence[Entry]) -> tuple[Entry, ...] | None:
        return self._writer.load(group, entries)

    def full(self) -> bool:
        return self._writer.full()

    def exhausted(self) -> bool:
        return self._writer.exhausted()

    @property
    def busy(self) -> bool:
        """Whether any submitted append is not yet durable."""
        return self._waiting > 0

    def tick(self, elapsed_ms: int, *, stall_ms: int) -> bool:
        """Account for the elapsed time, and return whether `stalled` changed."""
        waits = self._waiting and not self._writer.full()
        self._quiet_ms = self._quiet_ms + elapsed_ms if waits else 0
        before, self.stalled = self.stalled, self._quiet_ms > stall_ms
        return self.stalled != before
