"""Define the values and calls that a consensus core exchanges with its host.

The core is a pure state machine for one replica. The host is the code around it that provides the disk, network and
clock. All values here are immutable. Payloads are opaque buffers that are passed by reference and never copied.

The contract (docs/internals/architecture.md):

* The host supplies inputs by calling `step`, `tick`, `propose`, `propose_membership`, `read`, `transfer`, `connection`,
  `storage`, `distrust` and `wake`.
* After any input, the host calls `ready()`, and repeats that while `Ready.more` is set. Each `Ready` lists what to
  persist, send and apply, and which reads may be served.
* A `Ready` with data to persist has a `persist_number` above 0. The host calls `persisted(number)` once that batch is
  durable. Batches must become durable in order. The hard state (term and vote) and the entries must share a single
  stream of writes (bug: hard_state_not_durable).
* The core holds back responses that depend on unwritten data, and returns them in a later `Ready.messages`.
* The core hands out committed entries only when they are locally durable. The host applies them in order and calls
  `applied(index)`.
"""

from __future__ import annotations

from dataclasses import field
from enum import IntEnum
from typing import NamedTuple, Protocol, TypeAlias

from paramserver.consensus.core.dataclass import dataclass

GroupId: TypeAlias = int
"""The ID of a consensus group. Group 0 stores the cluster's metadata."""
ReplicaId: TypeAlias = int
"""The ID of a member of one group. IDs are never reused, and 0 means no replica. The replicas created with the cluster
use their node's ID.
"""
NodeId: TypeAlias = int
"""The ID of a server process, from 1 to 2**16 - 1."""
Payload: TypeAlias = bytes | memoryview


class EntryKind(IntEnum):
    NORMAL = 1
    NOOP = 2
    CONFIGURATION = 3


@dataclass(frozen=True, slots=True)
class Entry:
    """One log entry.

    `crc` is the CRC32C of `payload`. It is computed when the command is encoded, and checked on the network, in the log
    on disk and before applying.

    If `stored_bytes` is positive, `payload` is empty, and the real payload of that length is only on disk. The host
    reads it back when needed.
    """

    term: int
    index: int
    kind: EntryKind
    payload: Payload
    crc: int
    stored_bytes: int = 0

    def left_out(self) -> Entry:
        """Return a copy of this entry without its payload if the entry is a command. Other kinds keep their payloads.

        A payload may be a view into a receive buffer that also holds other payloads. Even an empty `memoryview` would
        keep that buffer in memory, so the result never refers to the buffer.
        """
        if self.kind is not EntryKind.NORMAL or not len(self.payload):
            if isinstance(self.payload, bytes):
                return self
            return Entry(self.term, self.index, self.kind, bytes(self.payload), self.crc, self.stored_bytes)
        return Entry(self.term, self.index, self.kind, b"", self.crc, memoryview(self.payload).nbytes)


@dataclass(frozen=True, slots=True)
class HardState:
    """The term and vote, which must be durable before a replica reveals them. `commit` is a hint and may lag."""

    term: int = 0
    vote: ReplicaId = 0
    commit: int = 0


@dataclass(frozen=True, slots=True)
class Home:
    """The node that hosts a replica.

    `uuid` is the 16-byte UUID of the node's data directory, and `address` is its host:port. Both are empty for the
    cluster's initial members, which are located through the member list and the handshake between nodes.
    """

    replica: ReplicaId
    node: NodeId
    uuid: bytes = b""
    address: str = ""


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a group. `voters` is ordered by preference, with the preferred leader first.

    The configuration is joint while `outgoing`, the previous set of voters, is not empty. Elections, commits, reads and
    check-quorum then need a majority of `voters` and a majority of `outgoing` (Raft section 6, dissertation section
    4.3). Learners receive entries but never count towards a quorum, and cannot also be voters.

    `homes` may omit members that the host can locate by other means. `next_replica` is higher than every ID that has
    ever been a member, so a non-member with a lower ID was removed permanently. The value 0 means one above the highest
    member. consensus/core/configuration.py defines the encoding.
    """

    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...] = ()
    outgoing: tuple[ReplicaId, ...] = ()
    homes: tuple[Home, ...] = ()
    next_replica: ReplicaId = 0


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The complete membership that the group should have. Proposing the same change twice is harmless.

    A change of `voters` passes through a joint configuration, which the leader ends automatically. Each new voter must
    be a learner that has caught up. `homes` gives the nodes of the new members.
    """

    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...] = ()
    homes: tuple[Home, ...] = ()


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """The metadata of a snapshot that covers all entries up to and including `index`. `snapshot_id` names its file."""

    index: int
    term: int
    configuration: Configuration
    snapshot_id: str
    size_bytes: int = 0


# --- messages between replicas of one group -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """The fields of every message. `incarnation` is a durable count of how often the sender has started."""

    sender: ReplicaId
    to: ReplicaId
    term: int
    incarnation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteRequest(Message):
    """A request for a vote, or for a pre-vote if `pre` is set.

    In a pre-vote, `term` is the term in which the sender would campaign. `transfer` means that the leader told the
    sender to campaign, so voters respond even if they believe the leader is alive (dissertation section 3.10).
    """

    pre: bool
    last_index: int
    last_term: int
    transfer: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteResponse(Message):
    """A vote or a rejection. A rejected pre-vote carries the responder's own term, which may be higher (bug:
    pre_vote_refused_without_term).
    """

    pre: bool
    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendRequest(Message):
    """Carries the entries that follow (`previous_index`, `previous_term`).

    A request without entries either probes where the two logs match or announces a new commit index.
    """

    previous_index: int
    previous_term: int
    commit: int
    entries: tuple[Entry, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepare(Message):
    """Paxos phase 1a: a proposer asks for a promise in its ballot, `term`.

    The proposer repeats the request until it leads, which keeps the acceptors from campaigning. `transfer` has the same
    meaning as in `VoteRequest`.
    """

    transfer: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Promise(Message):
    """Paxos phase 1b, the response to `Prepare`.

    If `granted` is set, the acceptor rejects lower ballots from now on, and its log ends at (`last_term`,
    `last_index`). `sending_snapshot` means that it is sending its snapshot in response to a `Fetch`.
    """

    granted: bool
    last_index: int = 0
    last_term: int = 0
    sending_snapshot: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetch(Message):
    """A Paxos proposer's request for the entries after (`previous_term`, `previous_index`).

    It is sent to an acceptor that has promised the proposer's ballot.
    """

    previous_index: int
    previous_term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Suffix(AppendRequest):
    """An acceptor's response to a `Fetch`. Hosts send it like any append request, but its sender is not the leader."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendResponse(Message):
    """The response to an `AppendRequest`.

    On success, the sender's log is durable and matches the leader's log up to `match_index` (bug: ack_before_flush). On
    rejection, `conflict_index` and `conflict_term` tell the leader where to retry (Raft section 5.3).
    """

    rejected: bool
    match_index: int
    conflict_index: int = 0
    conflict_term: int = 0
    last_index: int = 0
    forgetful: bool = False
    """The sender may have lost entries that it acknowledged, so it does not count towards quorums."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat(Message):
    """A leader's heartbeat. It never carries entries and never queues behind them.

    `commit` is at most the receiver's match index. `round` numbers the leader's heartbeats within its term. A read is
    confirmed when a quorum responds to the heartbeats of a specific term and round (R2 linearizable-reads, bug:
    read_confirmed_by_its_own_number).

    `quiesce` announces that the idle group is going to sleep (become quiesced). `commit` is then the last index, and
    every member holds the entire log. Until the next event, the leader sends nothing and the followers start no
    election.
    """

    commit: int
    round: int
    quiesce: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatResponse(Message):
    round: int
    match_index: int
    """The index up to which the sender's log is durable and known to match the leader's log, or 0 if unknown."""
    forgetful: bool = False
    unapplied: int = 0
    """The number of entries up to `match_index` that the sender has not applied. Safety does not depend on it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CampaignNow(Message):
    """The leader's order to take over, called TimeoutNow in the dissertation (section 3.10).

    If the receiver is a voter and has flushed the leader's last entry, `last_index`, it campaigns immediately without a
    pre-vote. Otherwise it ignores the message (bug: transferee_obeys_at_once).
    """

    last_index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRequest(Message):
    """A follower's or learner's request for a read index.

    The sender chooses `token`, and the response repeats it. The leader confirms its leadership by its own term and
    heartbeat round, never by the token (bug: read_confirmed_by_its_own_number).
    """

    token: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadResponse(Message):
    """The response to a `ReadRequest`. A replica that has applied `index` may serve the read.

    `age_ms` is the time since the leader sent the heartbeats that confirmed its leadership. If `refused` is set, the
    requester must retry later or at another replica.
    """

    token: int
    index: int = 0
    age_ms: int = 0
    refused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Removed(Message):
    """Tells a removed replica to stop. `index` is the committed configuration entry that proves the removal."""

    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RejoinRequest(Message):
    """Asks the leader how much of the log the sender must hold before it counts towards quorums again.

    The sender is forgetful, which means that it may have lost acknowledged entries. `term` is its durable term.
    """


@dataclass(frozen=True, slots=True, kw_only=True)
class RejoinResponse(Message):
    """The leader's last index at the time of the response. `for_incarnation` repeats the requester's incarnation."""

    last_index: int
    for_incarnation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotOffer(Message):
    """A local message that a host passes to its core after it has received and verified a complete snapshot.

    `sender` and `term` identify the replica that sent the snapshot. The core sets `Ready.install` or ignores the offer.
    """

    meta: SnapshotMeta


AnyMessage: TypeAlias = (
    VoteRequest
    | VoteResponse
    | Prepare
    | Promise
    | Fetch
    | AppendRequest
    | AppendResponse
    | Heartbeat
    | HeartbeatResponse
    | SnapshotOffer
    | CampaignNow
    | ReadRequest
    | ReadResponse
    | Removed
    | RejoinRequest
    | RejoinResponse
)


# --- what the core asks of its host ---------------------------------------------------------------------------------


class Role(IntEnum):
    FOLLOWER = 1
    PRE_CANDIDATE = 2
    CANDIDATE = 3
    LEADER = 4


@dataclass(frozen=True, slots=True)
class ReadResult:
    """The result of `Core.read(token)`. A state machine that has applied `index` may serve the read.

    That state is at most `age_ms` older than the call to `read`. If `refused` is set, the caller must retry. This
    happens when there is no leader, leadership is being transferred, or leadership was lost.
    """

    token: int
    index: int = 0
    age_ms: int = 0
    refused: bool = False


class ReplicaReport(NamedTuple):
    """What a replica contributes to a quorum read. paramserver/wire/quorum_read.py has the rule that judges it."""

    group: GroupId
    replica: ReplicaId
    term: int
    last_index: int
    leader_commit: int
    """The commit index of a leader that has committed an entry of its own term, or else 0."""
    partner: ReplicaId
    """A voter that forms a quorum with this replica, or 0. A sole voter names itself."""
    second_partner: ReplicaId


@dataclass(frozen=True, slots=True, kw_only=True)
class Ready:
    """One batch of work for the host.

    * If `persist_number` is above 0, write `install`, `hard_state` and `entries` to the log in that order. Call
      `persisted(persist_number)` when they are durable. `entries` replace everything from their first index onwards.
    * `messages` may be sent immediately, without waiting for the write.
    * `committed` holds committed and locally durable entries. Apply them in order.
    * `send_snapshot` lists peers whose next entry has been compacted. Stream the newest snapshot to each of them, and
      then call `snapshot_sent`.
    * `install` names a snapshot file that the host has verified. Make its record durable and load it into the state
      machine. Then call `persisted` and `installed`. Such a batch has no `entries`.
    * `clear_forgetful` means that this batch also clears the forgetful flag, which marks a replica that may have lost
      acknowledged entries (W7 forgetful-replicas).
    * `reads` holds the results of reads. Each token appears once.
    * `more` means that entries may be left for another batch.

    `entries` always have their payloads. Payloads in `messages` and `committed` may be only on disk
    (`Entry.stored_bytes`), and the host must then read them back. If such an entry is no longer on disk, it has been
    superseded. If the superseded entry is in a message, the host drops the message. If it is in `committed`, the state
    machine is about to receive a snapshot that covers it.
    """

    persist_number: int = 0
    hard_state: HardState | None = None
    entries: tuple[Entry, ...] = ()
    install: SnapshotMeta | None = None
    messages: tuple[AnyMessage, ...] = ()
    committed: tuple[Entry, ...] = ()
    send_snapshot: tuple[ReplicaId, ...] = ()
    clear_forgetful: bool = False
    reads: tuple[ReadResult, ...] = ()
    more: bool = False


class Randomness(Protocol):
    """The injected source of randomness. `random.Random` satisfies this protocol."""

    def randrange(self, start: int, stop: int) -> int: ...


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a replica at one moment, for display and for checks."""

    role: Role
    term: int
    leader: ReplicaId
    vote: ReplicaId
    first_index: int
    last_index: int
    last_term: int
    flushed_index: int
    commit_index: int
    applied_index: int
    snapshot_index: int
    ready_to_serve: bool
    """True for a leader that has applied the no-op entry of its term."""
    match: dict[ReplicaId, int] = field(default_factory=dict)
    unapplied: dict[ReplicaId, int] = field(default_factory=dict)
    """The number of unapplied entries that each peer last reported. It is outdated while the group is quiesced."""
    configuration: Configuration | None = None
    """The active configuration, which is the last one in the log, committed or not (bug:
    configuration_effective_at_apply).
    """
    configuration_index: int = 0
    """The index of the configuration's entry or of the snapshot that holds it, or 0 for the initial configuration."""
    transferee: ReplicaId = 0
    """The target of a leadership transfer, or 0. Proposals and reads are rejected during a transfer."""
    quiesced: bool = False
    forgetful: bool = False
    """The replica may have lost acknowledged entries, so it does not vote, campaign, serve or count towards quorums."""
    storage_stalled: bool = False
    campaign_cause: str = ""
    """The reason why this replica last sought leadership."""
    removed: bool = False
    """The replica has learned that it is no longer a member, and has stopped."""


class Core(Protocol):
    """One replica of one group as a pure state machine. `RaftCore` and `PaxosCore` implement it."""

    def step(self, message: AnyMessage) -> None:
        """Handle a message from a peer.

        A message that is malformed or not meant for this replica is counted and dropped. It never raises.
        """

    def tick(self, elapsed_ms: int, *, beat: bool | None = None) -> None:
        """Advance time. After a process stall, the host caps `elapsed_ms` at one election timeout.

        A host that batches the heartbeats of all its groups sets `beat` to say whether a heartbeat is due. With None,
        the core decides from the elapsed time.
        """

    def steady(self) -> bool:
        """Return whether one `tick` per heartbeat interval is enough until the next input."""

    def contact(self, peer: ReplicaId, term: int) -> bool:
        """Report that the leader still leads that term, or that a follower still follows this replica in it.

        Returns whether this replica agrees. Contact only restarts timers, so it confirms no read and no entry.
        """

    def leads(self, peer: ReplicaId, term: int) -> bool:
        """Return whether this replica is the leader of that term, and replicates to that peer."""

    def calm(self) -> bool:
        """Return True only if the latest `tick` has added nothing to `ready`."""

    def propose(self, payload: Payload, crc: int, kind: EntryKind = EntryKind.NORMAL) -> tuple[int, int]:
        """Append a command and return its (term, index).

        Raises `NotLeader`, or `Busy` if too many bytes are uncommitted or leadership is being transferred.
        """

    def connection(self, replica: ReplicaId, *, closed: bool) -> None:
        """Report that the control connection to a replica closed or reopened. This is only a hint."""

    def propose_membership(self, change: MembershipChange) -> tuple[int, int]:
        """Append a configuration and return its (term, index).

        If the group already has these members, return the position of the active configuration instead.

        Raises `NotLeader` or `MembershipRefused`. A change is rejected, for example, if another change is in progress,
        the leader has not committed an entry of its own term, a new voter has not caught up, an ID is reused, or no
        voter would remain.
        """

    def read(self, token: int) -> None:
        """Request a read index at any replica. This never raises, and exactly one result appears in `Ready.reads`.

        The read is rejected if leadership changes or after ten election timeouts.
        """

    def transfer(self, to: ReplicaId) -> None:
        """Start transferring leadership to a voter. Raises `NotLeader` or `TransferRefused`.

        The transfer is complete when `status().leader` changes. Otherwise the leader abandons it within one election
        timeout, and `status().transferee` returns to 0.
        """

    def transfer_problem(self, to: ReplicaId) -> str:
        """Return the reason why `transfer(to)` would be rejected now, or an empty string."""

    def storage(self, *, stalled: bool) -> None:
        """Report that the host's disk has stalled or recovered.

        A leader with a stalled disk transfers leadership or steps down. Any other replica with a stalled disk does not
        campaign (bug: stalled_leader_stays).
        """

    def distrust(self, *, distrusted: bool) -> None:
        """Report that the state machine's state is wrong, or that it has been rebuilt (D1 compared-digests).

        A distrusted replica avoids leadership, as it does with a stalled disk. Its log remains available to the next
        leader (X4 sound-log-is-usable).
        """

    def wake(self) -> None:
        """Wake the group if it is quiesced."""

    def persisted(self, number: int) -> None: ...

    def applied(self, index: int) -> bool:
        """Report the last applied index. Return False if that cannot have changed `ready` or `observable_state`."""

    def unload_flushed(self) -> None:
        """Drop a follower's durable payloads from memory, even unapplied ones. The host reads them back."""

    def unapplied_bytes(self) -> int:
        """Return the payload size of the committed entries that have not been applied, in memory or not."""

    def installed(self, meta: SnapshotMeta) -> None: ...

    def snapshot_sent(self, replica: ReplicaId, meta: SnapshotMeta | None, *, ok: bool) -> None: ...

    def cannot_store(self) -> None:
        """Report that the host has rejected a peer's entries or snapshot, as it does on a full disk."""

    def compact(self, meta: SnapshotMeta, *, keep_from: int) -> None:
        """Release the entries below `keep_from` (at most `meta.index + 1`), which the durable snapshot covers."""

    def ready(self) -> Ready | None:
        """Return the next batch of work, or None if there is nothing to do."""

    def status(self) -> Status: ...

    def readable_index(self) -> int | None:
        """Return the applied index, or None while this replica is forgetful. This is much cheaper than `status`."""

    def report(self) -> ReplicaReport:
        """Return this replica's report for a quorum read. This changes nothing, and does not wake a quiesced group.

        A replica that is forgetful, distrusted or removed returns `quorum_read.NO_REPORT`.
        """

    def positions(self) -> dict[ReplicaId, int]:
        """Return a leader's best estimate of the last index that each responsive peer has stored."""

    def bytes_above(self, index: int) -> int:
        """Return the payload size of the entries above `index` that are still in the log."""

    def uncommitted_bytes(self) -> int: ...

    def observable_state(self) -> tuple[object, ...]:
        """Return a value that changes whenever the host must report a new state of the group.

        It covers the role, term, leader, readiness, active configuration and whether it is committed, quiescence,
        removal and leadership transfer. Hosts compare it after every input, where `status` would be too expensive.
        """
