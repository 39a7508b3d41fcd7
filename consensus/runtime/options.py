"""Define the timeouts and limits of the consensus runtime."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId
from paramserver.consensus.core.protocols import CORES, RAFT
from paramserver.consensus.core.replica.config import RaftConfig

MIB = 1 << 20
SNAPSHOT_STRETCH_MAX = 4
"""With this factor, snapshots add 3% to the data written. A longer log would save little more."""
ENTRY_MEMORY_BYTES = 300
"""The approximate memory that a log entry uses in addition to its payload."""
_MAY_BE_ZERO = ("drain_ms", "loop_apply_bytes", "prefer_after_ms", "volume_bytes")


def default_raft() -> RaftConfig:
    """Return the runtime's default settings for the consensus core.

    A new commit index is sent to followers with the next entries, or at the next tick.
    """
    return RaftConfig(quiesce_after_ms=2000, announce_ms=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class RuntimeOptions:
    """The options of `NodeRuntime`. Sizes are payload bytes unless noted otherwise, and times are milliseconds."""

    protocol: str = RAFT
    """The consensus protocol of all groups. It must be a key of `CORES`."""
    raft: RaftConfig = field(default_factory=default_raft)
    """The timeouts and limits of each group's consensus core."""
    asleep_heartbeat_ms: int = 100
    """The heartbeat interval between two nodes when all groups that they share are quiescent (idle).

    These heartbeats are the main cost of idle groups. A longer interval is cheaper, but a short pause is then more
    easily mistaken for a failure. With an interval of 150 ms, a node that paused for 180 ms would wake all the groups
    that it shares with other nodes.
    """
    tick_ms: int = 10
    """The interval between calls to `NodeRuntime.tick` while a timer is about to expire."""
    stall_ms: int = 150
    """A longer gap between two ticks counts as a pause of the process.

    After a pause, waiting messages are handled before the timers advance.
    """
    proposal_bytes_max: int = 4 * MIB + 32 * 1024
    """The maximum size of a command, which must fit into one transport frame. Larger ones are rejected and counted."""
    proposals_max: int = 65536
    """The maximum number of pending proposals per group. Further proposals are rejected as busy."""
    applying_bytes_max: int = 256 * MIB
    """The maximum total size of the committed entries that are waiting to be applied, measured as stored in the log.

    Above this limit, a leader rejects commands as busy and a follower drops them. That keeps the log from growing
    without limit, because entries cannot be deleted from it until they are applied. If all groups together
    exceed the limit, followers keep further entries only on disk.
    """
    loop_apply_bytes: int = 2 * MIB + 256 * 1024
    """The most work per event that the event loop applies itself, as the state machines estimate it. It may be 0.

    That saves two wake-ups per batch. The apply thread takes all other batches, so that they delay no heartbeat.
    """
    reads_max: int = 65536
    """The maximum number of pending reads per group, including those that are waiting for entries to be applied."""
    orders_max: int = 64
    """The maximum number of pending membership changes per group, and likewise of pending leadership transfers."""
    transfer_ms: int = 1000
    """A request to transfer leadership fails if its outcome is still unknown after this time."""
    drain_ms: int = 100
    """The maximum time that a planned leadership transfer waits for already accepted work to be proposed.

    The leader accepts no new work during this time.
    """
    catch_up_ms: int = 5000
    """The maximum time that a planned transfer also waits for a busy successor to store the end of the log."""
    prefer_after_ms: int = 5000
    """How long a group's first voter must be connected and caught up before the leader transfers leadership to it.

    0 disables these transfers.
    """
    storage_stall_ms: int = 300
    """The disk counts as stalled if no pending write completes for this long.

    The node then transfers leadership of its groups to other nodes (bug: stalled_leader_stays).
    """
    busy_stall_ms: int = 2000
    """The time that is added to `storage_stall_ms` while the disk is writing `burst_bytes`. Less data adds less."""
    burst_bytes: int = 16 * MIB
    """The amount of data that a disk is assumed to absorb quickly.

    A follower may lag by this much before it is waited for, and the log may run this far ahead of a snapshot.
    """
    slowdown_max: float = 3
    """Leaders wait for a follower that is at most this many times slower than they are. With 1, they never wait."""
    judge_ms: int = 30_000
    """How long a node must exceed `slowdown_max` before it is unfit. The policies' other periods derive from this."""
    volume_bytes: int = 0
    """The most space that the log and the snapshots may use, or 0 for as much as the volume grants."""
    small_command_bytes: int = 2048
    """Commands up to this size are not paced and do not wait for snapshots, and may be urgent on a full disk.

    They still wait behind their group's delayed commands, unless they are urgent.
    """
    priority_groups: frozenset[GroupId] = frozenset()
    """The groups whose small entries pass other groups' entries on the network and in applying (C12 small-passes)."""
    note_bytes_max: int = 4096
    """The maximum size of a note or report, which are small messages between a leader and a follower (`piggyback.py`).
    Larger ones are dropped and counted.
    """
    snapshot_log_multiple: int = 8
    """A snapshot is due when the log written since the last snapshot reaches this multiple of the state's size.

    With the default, snapshots add at most one eighth to the data written under full load.
    """
    snapshot_log_bytes_min: int = 8 * MIB
    """A lower limit on the threshold from `snapshot_log_multiple`."""
    snapshot_log_bytes_max: int = 512 * MIB
    """An upper limit on the threshold from `snapshot_log_multiple`. It limits disk usage and startup time.

    It does not lower the threshold below `snapshot_log_multiple_min` times the state's size.
    """
    snapshot_log_multiple_min: int = 3
    """With the default, the snapshots of a large state add one third to the data written."""
    snapshot_extra_log_bytes: int = 1024 * MIB
    """The total amount by which a node's groups may exceed the thresholds above, so that snapshots cost less time.

    Each group gets an equal share. Its threshold grows at most `SNAPSHOT_STRETCH_MAX` times, and not beyond the upper
    limit. This option therefore limits the additional log that a restart reads.
    """
    snapshot_entries_bytes: int = 16 * MIB
    """A snapshot is also due when the entries since the last snapshot use this much memory, excluding payloads.

    If one eighth of the state's size is larger than this value, it is the threshold instead. Without this rule,
    millions of tiny commands could accumulate in the log of a large state.
    """
    snapshot_shrink_bytes: int = 8 * MIB
    """A snapshot is also due when the state has shrunk by more than this many bytes and by more than 40%.

    The shrinkage is measured from the last snapshot. The new snapshot frees the disk space of the deleted data.
    """
    snapshot_retry_ms: int = 10_000
    """The delay before retrying a snapshot that ran out of disk space or made no progress."""
    snapshot_budget_bytes: int = 64 * MIB
    """The maximum memory that a snapshot in progress may retain for data that has since been overwritten or freed.

    At this limit, the group stops applying entries until the snapshot writer catches up.
    """
    snapshot_wait_ms: int = 2000
    """A snapshot is abandoned if it makes no progress for this long while entries are waiting to be applied."""
    snapshot_piece_bytes: int = MIB
    """Snapshots are written in pieces of this size, so that other file operations can run in between."""
    snapshot_bytes_per_s: int = 0
    """The rate limit for writing snapshots, or 0 for no limit."""
    snapshot_yield_ms: int = 20
    """The maximum time that each snapshot piece waits for pending log writes to finish.

    Pieces do not wait if the snapshot is keeping entries from being applied.
    """
    keep_bytes_max: int = 16 * MIB
    """The maximum size of the entries that stay in the log although a new snapshot covers them.

    Slightly lagging followers can catch up from these entries.
    """
    transfer_keep_bytes_max: int = 256 * MIB
    """The amount of log to keep for a follower that is receiving a snapshot.

    The follower needs the entries after that snapshot to catch up. If they exceed this limit, they are released, and
    the follower gets another snapshot.
    """
    keep_transfer_multiple: int = 2
    """For a large snapshot, `transfer_keep_bytes_max` is raised to this multiple of the snapshot's size.

    The reason is that many new entries arrive while a large snapshot is being sent.
    """
    transfers_max: int = 2
    """The maximum number of snapshots that a node sends concurrently. Further transfers wait."""
    transfer_window_chunks: int = 4
    """The maximum number of unacknowledged chunks per snapshot transfer. Each holds up to 1 MiB of memory."""
    transfer_resend_ms: int = 500
    """Chunks that are unacknowledged for this long are sent again."""
    transfer_bytes_per_s: int = 0
    """The rate limit for sending a snapshot to one peer, or 0 for no limit."""
    transfer_resume_ms: int = 30_000
    """How long an interrupted transfer can be resumed. Its snapshot and the later log entries are kept this long."""
    transfer_timeout_ms: int = 10_000
    """A snapshot transfer that makes no progress for this long is aborted and retried."""
    install_timeout_ms: int = 60_000
    """The time that a peer has to install a snapshot after receiving all its chunks.

    This is a separate limit because installing takes much longer than acknowledging a chunk (bug:
    transfer_starts_over).
    """
    rebuild_ask_ms: int = 500
    """The interval at which a replica with an incorrect state asks its leader for a snapshot."""
    transfer_retry_ms: int = 500
    """The delay before retrying a failed snapshot transfer."""
    receive_lease_ms: int = 30_000
    """A partially received snapshot is deleted if it does not grow for this long. This also applies after a restart."""
    receive_window_chunks: int = 16
    """The maximum number of received chunks waiting to be written. Further chunks are dropped and later resent."""
    chunk_bytes_max: int = 4 * MIB
    """The maximum size of a received snapshot chunk."""
    chunk_bytes_min: int = 64 * 1024
    """The minimum size of a received chunk, except for the last chunk of a snapshot."""
    snapshot_bytes_max: int = 1 << 40
    """The maximum declared size of a received snapshot."""

    def snapshot_due(self, *, log_bytes: int, entries: int, state_bytes: int, groups: int) -> bool:
        """Return whether a snapshot is due, given the log bytes and entries written since the last snapshot."""
        entries_bytes_max = max(self.snapshot_entries_bytes, state_bytes // 8)
        due_bytes = self.snapshot_due_bytes(state_bytes, groups)
        return log_bytes > due_bytes or entries * ENTRY_MEMORY_BYTES > entries_bytes_max

    def has_shrunk(self, before_bytes: int, state_bytes: int) -> bool:
        """Return whether shrinking from `before_bytes` to `state_bytes` justifies a new snapshot."""
        return before_bytes - state_bytes > max(self.snapshot_shrink_bytes, before_bytes * 2 // 5)

    def snapshot_due_bytes(self, state_bytes: int, groups: int = 1) -> int:
        """Return how many bytes of log must follow a snapshot before the next one is due, on a node with `groups`.

        With the defaults and up to four groups, a state of 100 KiB gives 32 MiB, and a state of 10 MiB gives 320 MiB. A
        state of 100 MiB gives 512 MiB, and a state of 2 GiB gives 6 GiB.
        """
        most = max(self.snapshot_log_bytes_max, self.snapshot_log_multiple_min * state_bytes)
        least = max(min(self.snapshot_log_multiple * state_bytes, most), self.snapshot_log_bytes_min)
        extended = least + self.snapshot_extra_log_bytes // max(1, groups)
        return max(least, min(extended, SNAPSHOT_STRETCH_MAX * least, most))

    def recovery_bytes(self, states: Sequence[int]) -> int:
        """Estimate the memory that a node needs to restart and catch up, in addition to its replicas' `states`."""
        # A received snapshot replaces a group's state atomically, so both exist for a moment.
        return max(states, default=0) + min(self.applying_bytes_max, self.snapshot_due_bytes(sum(states)))

    def validate(self) -> list[str]:
        """Return a one-line description of each invalid option."""
        problems = self.raft.validate()
        if self.protocol not in CORES:
            problems.append(f"protocol is {self.protocol!r}; expected {' or '.join(map(repr, CORES))}")
        for name in self.__slots__:
            value = getattr(self, name)
            may_be_none = name.startswith("keep_") or name.endswith(("_bytes_per_s", "_extra_log_bytes", "_yield_ms"))
            least = 0 if may_be_none or name in _MAY_BE_ZERO else 1
            if name not in ("protocol", "raft", "priority_groups", "slowdown_max") and (
                not isinstance(value, int) or isinstance(value, bool) or value < least
            ):
                problems.append(f"{name} must be a whole number of at least {least}, not {value!r}")
        if (
            isinstance(self.slowdown_max, bool)
            or not isinstance(self.slowdown_max, int | float)
            or not self.slowdown_max >= 1
        ):
            problems.append(f"slowdown_max must be a number of at least 1, not {self.slowdown_max!r}")
        if problems:
            return problems
        if self.tick_ms >= self.raft.heartbeat_ms:
            problems.append(f"tick_ms ({self.tick_ms}) must be below heartbeat_ms ({self.raft.heartbeat_ms})")
        if not self.raft.heartbeat_ms <= self.asleep_heartbeat_ms <= self.raft.election_timeout_ms // 2:
            problems.append(
                f"asleep_heartbeat_ms ({self.asleep_heartbeat_ms}) must be between heartbeat_ms "
                f"({self.raft.heartbeat_ms}) and half of election_timeout_ms ({self.raft.election_timeout_ms})"
            )
        if not self.tick_ms < self.stall_ms < self.raft.election_timeout_ms:
            problems.append(
                f"stall_ms ({self.stall_ms}) must be between tick_ms ({self.tick_ms}) and election_timeout_ms "
                f"({self.raft.election_timeout_ms})"
            )
        if self.chunk_bytes_min > self.chunk_bytes_max:
            problems.append(
                f"chunk_bytes_min ({self.chunk_bytes_min}) must not be above chunk_bytes_max ({self.chunk_bytes_max})"
            )
        if self.transfer_resend_ms >= self.transfer_timeout_ms:
            problems.append(
                f"transfer_resend_ms ({self.transfer_resend_ms}) must be below transfer_timeout_ms "
                f"({self.transfer_timeout_ms})"
            )
        return problems
