"""Times and limits of the runtime.

Owns `RuntimeOptions`. Invariant: what `validate` finds no problem in can be used as it is. Must not know: how.
"""

from __future__ import annotations

from dataclasses import field

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.protocols import CORES, RAFT
from paramserver.consensus.core.replica.config import RaftConfig

MIB = 1 << 20
ENTRY_MEMORY_BYTES = 300
"""What an entry in the log takes of memory beside its payload, about."""


def default_raft() -> RaftConfig:
    """Append requests are limited to about the size of a snapshot chunk, because the event loop that also serves
    control messages copies one at a time. Peers are told of commits with the next entries, or at the next tick."""
    return RaftConfig(append_bytes_max=MIB, quiesce_after_ms=2000, announce_ms=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class RuntimeOptions:
    """Bytes are payload bytes; times are in milliseconds."""

    protocol: str = RAFT
    """The consensus protocol of every group, a key of `CORES`."""
    raft: RaftConfig = field(default_factory=default_raft)
    """Times and limits of every group's core."""
    asleep_heartbeat_ms: int = 100
    """How often nodes send each other heartbeats when all groups that they share are asleep. This is most of what idle
    groups cost. But at 150 ms, a pause of 180 ms in one node would wake all the groups that it shares."""
    tick_ms: int = 10
    """How often the driver calls `NodeRuntime.tick`."""
    stall_ms: int = 150
    """A longer gap between ticks is a stall of the process: waiting messages are handled before the lost time
    counts."""
    proposal_bytes_max: int = 4 * MIB + 32 * 1024
    """A longer command is refused, and counted: it must fit into one frame of the transport."""
    proposals_max: int = 65536
    """Proposals of one group without an outcome; further ones are refused as busy."""
    applying_bytes_max: int = 256 * MIB
    """Committed entries that wait for the state machine, measured by the space they take in the log. Above it a leader
    refuses commands as busy, and a follower drops them, as if the network had lost them, because the log can't be
    released before its entries are applied."""
    reads_max: int = 65536
    """Reads of one group without an answer, also those that wait for the state machine; further ones are refused."""
    orders_max: int = 64
    """Changes of membership, and transfers, of one group without an outcome; further ones are refused as busy."""
    transfer_ms: int = 1000
    """A request to transfer leadership is refused after this time if the outcome is still unknown."""
    drain_ms: int = 100
    """A planned transfer of leadership first waits, at most this long, until the owner of the group has proposed all
    work that it took. The owner takes no new work meanwhile."""
    prefer_after_ms: int = 5000
    """A leader that is not its group's first voter hands over to the first voter when that has been connected and
    caught up for this long; 0: never."""
    storage_stall_ms: int = 300
    """A disk that has not finished a write for this long is stalled: this node hands over what it leads (bug:
    stalled_leader_stays)."""
    note_bytes_max: int = 4096
    """A longer note of a listener is not sent, and counted."""
    snapshot_log_multiple: int = 8
    """A snapshot is due when the log since the last one is this many times the size of the state. So under full load
    snapshots add an eighth to what the disk takes."""
    snapshot_log_bytes_min: int = 8 * MIB
    """But not before the log since the last one is this long."""
    snapshot_log_bytes_max: int = 512 * MIB
    """And at the latest when the log is this long, or as long as the state if that is larger. This bounds the disk
    space of the log, and the time to read it at a start. A large state is still not written more often than an equal
    amount of log."""
    snapshot_entries_bytes: int = 16 * MIB
    """A snapshot is due, too, when the entries since the last one take this much memory beside their payload, or an
    eighth of the state's size if that is more. Commands that change nothing are short, so that millions would fit into
    the log of a large state."""
    snapshot_shrink_bytes: int = 8 * MIB
    """A snapshot is due, too, when the state has shrunk by this much and by two fifths since the last one. That returns
    the disk space of what was deleted."""
    snapshot_retry_ms: int = 10_000
    """A snapshot that could not be written for lack of space, or of progress, is tried again after this time."""
    snapshot_budget_bytes: int = 64 * MIB
    """Additional memory that a snapshot may take while it is written, for blocks that apply would have overwritten or
    freed. When it is used up, apply of that group waits for the writer."""
    snapshot_wait_ms: int = 2000
    """Apply waits at most this long without progress of the writer; then the snapshot is given up."""
    snapshot_piece_bytes: int = MIB
    """Snapshots are written in pieces of this size, and other work with files gets its turn between them."""
    snapshot_bytes_per_s: int = 0
    """Snapshots are written at most this fast; 0: as fast as the disk takes it."""
    snapshot_yield_ms: int = 20
    """Each piece waits until the log has nothing to write, at most this long, and not while apply waits for the
    snapshot."""
    keep_bytes_max: int = 16 * MIB
    """Entries that stay in the log although a snapshot covers them, for peers that lag a little."""
    transfer_keep_bytes_max: int = 256 * MIB
    """The same while a peer is being sent a snapshot. If it needs more, it will get another snapshot."""
    keep_transfer_multiple: int = 2
    """Or this many times the snapshot's size, if that is more: sending a large state takes many entries' time."""
    transfers_max: int = 2
    """Snapshots that a node sends at a time; further ones wait."""
    transfer_window_chunks: int = 4
    """Chunks (of at most 1 MiB) on their way to a peer and held in memory, per transfer."""
    transfer_resend_ms: int = 500
    """Chunks that are not answered for this long are sent again."""
    transfer_bytes_per_s: int = 0
    """A snapshot is sent at most this fast to one peer; 0: as fast as it takes it."""
    transfer_resume_ms: int = 30_000
    """After an interrupted transfer the snapshot, and the log after it, are kept this long so that the peer can go
    on."""
    transfer_timeout_ms: int = 10_000
    """A transfer that makes no progress for this long is given up, and starts over."""
    install_timeout_ms: int = 60_000
    """How long a peer that holds all chunks may take to install them. This takes much longer than answering a chunk, so
    it has a limit of its own (bug: transfer_starts_over)."""
    rebuild_ask_ms: int = 500
    """A replica whose state is not to be trusted asks its leader for a snapshot this often, until one comes."""
    transfer_retry_ms: int = 500
    """Pause between a failed transfer and the next."""
    receive_lease_ms: int = 30_000
    """A half-received snapshot is removed when nothing is added to it for this long, also after a restart."""
    receive_window_chunks: int = 16
    """Chunks received and not yet written; further ones are dropped, to be sent again."""
    chunk_bytes_max: int = 4 * MIB
    """A longer chunk is refused."""
    chunk_bytes_min: int = 64 * 1024
    """A shorter one is refused, unless it is the last."""
    snapshot_bytes_max: int = 1 << 40
    """A snapshot that claims to be longer is refused."""

    def snapshot_due(self, *, log_bytes: int, entries: int, state_bytes: int) -> bool:
        """Whether to begin a snapshot, with that much log since the last one."""
        entries_bytes_max = max(self.snapshot_entries_bytes, state_bytes // 8)
        return log_bytes > self.snapshot_due_bytes(state_bytes) or entries * ENTRY_MEMORY_BYTES > entries_bytes_max

    def has_shrunk(self, before_bytes: int, state_bytes: int) -> bool:
        """Whether a snapshot of a state of `before_bytes` is worth replacing by one of the present state."""
        return before_bytes - state_bytes > max(self.snapshot_shrink_bytes, before_bytes * 2 // 5)

    def snapshot_due_bytes(self, state_bytes: int) -> int:
        """How long the log since the last snapshot may become before the next is begun."""
        most = max(self.snapshot_log_bytes_max, state_bytes)
        return max(min(self.snapshot_log_multiple * state_bytes, most), self.snapshot_log_bytes_min)

    def validate(self) -> list[str]:
        """All problems at once, one line each."""
        problems = self.raft.validate()
        if self.protocol not in CORES:
            problems.append(f"protocol is {self.protocol!r}; expected {' or '.join(map(repr, CORES))}")
        for name in self.__slots__:
            value = getattr(self, name)
            may_be_none = name.startswith("keep_") or name.endswith(("_bytes_per_s", "_yield_ms"))
            least = 0 if may_be_none or name in ("drain_ms", "prefer_after_ms") else 1
            if name not in ("protocol", "raft") and (
                not isinstance(value, int) or isinstance(value, bool) or value < least
            ):
                problems.append(f"{name} must be a whole number of at least {least}, not {value!r}")
        if problems:
            return problems
        if self.tick_ms >= self.raft.heartbeat_ms:
            problems.append(f"tick_ms ({self.tick_ms}) must be below heartbeat_ms ({self.raft.heartbeat_ms})")
        if not self.raft.heartbeat_ms <= self.asleep_heartbeat_ms <= self.raft.election_timeout_ms // 2:
            problems.append(
                f"asleep_heartbeat_ms ({self.asleep_heartbeat_ms}) must lie between heartbeat_ms "
                f"({self.raft.heartbeat_ms}) and half of election_timeout_ms ({self.raft.election_timeout_ms})"
            )
        if not self.tick_ms < self.stall_ms < self.raft.election_timeout_ms:
            problems.append(
                f"stall_ms ({self.stall_ms}) must lie between tick_ms ({self.tick_ms}) and election_timeout_ms "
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
