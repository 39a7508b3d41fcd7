"""The interface between a consensus protocol and its host: the values that they exchange.

Owns the vocabulary (entries, messages, `Ready`). Invariants: every value here is immutable; payloads are opaque
buffers that are passed on by reference and never copied. Must not know: tensors, disks, sockets, clocks, threads.

The contract between core and host (docs/internals/architecture.md):

* the host feeds inputs: `step(message)`, `tick(elapsed_ms)`, `propose(payload, crc)`, `connection(replica, closed)`;
* further inputs are `propose_membership(change)`, `read(token)`, `transfer(to)`, `storage(stalled)`,
  `distrust(distrusted)` and `wake()`;
* after any input it calls `ready()` until that returns None; each `Ready` says what to persist, what to send now, what
  to apply, which reads may be answered;
* a `Ready` that has something to persist carries a `persist_number` > 0; once hard state and entries of that batch are
  durable the host calls `persisted(number)`. Batches are made durable in the order in which they were issued: hard
  state and entries are one ordered stream (bug: hard_state_not_durable). The core itself holds back answers that depend
  on what is not durable yet, and puts them into a later `Ready.messages`;
* committed entries are only handed out once they are durable on this replica; the host applies them in order
  and reports `applied(index)`.
"""

from __future__ import annotations

from dataclasses import field
from enum import IntEnum
from typing import Protocol, TypeAlias

from paramserver.consensus.core.dataclass import dataclass

GroupId: TypeAlias = int
"""A consensus group; 0 is the catalogue."""
ReplicaId: TypeAlias = int
"""A member of one group, never reused; 0 means nobody. Bootstrap replicas carry their node's id."""
NodeId: TypeAlias = int
"""A server process, 1..2**16-1."""
Payload: TypeAlias = bytes | memoryview


class EntryKind(IntEnum):
    NORMAL = 1
    NOOP = 2
    CONFIGURATION = 3


@dataclass(frozen=True, slots=True)
class Entry:
    """One log entry. `crc` is the CRC32C of `payload`, made when the command was encoded; it is checked again at the
    network, in the log on disk and before applying. `stored_bytes` > 0: the payload has that length and is only in the
    log on disk, `payload` is empty, and the host reads it back where it is needed."""

    term: int
    index: int
    kind: EntryKind
    payload: Payload
    crc: int
    stored_bytes: int = 0

    def left_out(self) -> Entry:
        """The same entry without the payload of a command. It keeps no reference to the buffer that the payload came
        in, which may hold other payloads: even an empty `memoryview` would keep that buffer in memory."""
        if self.kind is not EntryKind.NORMAL or not len(self.payload):
            if isinstance(self.payload, bytes):
                return self
            return Entry(self.term, self.index, self.kind, bytes(self.payload), self.crc, self.stored_bytes)
        return Entry(self.term, self.index, self.kind, b"", self.crc, memoryview(self.payload).nbytes)


@dataclass(frozen=True, slots=True)
class HardState:
    """Term and vote, which must be durable before a replica tells others of them. `commit` is a hint and may lag
    behind."""

    term: int = 0
    vote: ReplicaId = 0
    commit: int = 0


@dataclass(frozen=True, slots=True)
class Home:
    """The node that holds a member. `uuid` is that of the node's data folder, 16 bytes. It is empty, like `address`
    (host:port), for members of the bootstrap: the member list and the introduction of nodes tell where those are."""

    replica: ReplicaId
    node: NodeId
    uuid: bytes = b""
    address: str = ""


@dataclass(frozen=True, slots=True)
class Configuration:
    """Members of a group. The order of `voters` is their place: preferred leader first.

    While `outgoing` is not empty the configuration is joint: it holds the voters of the one before, and every decision
    (elections, commits, reads, check-quorum) needs a majority of `voters` and one of `outgoing` (Raft section 6,
    dissertation section 4.3). Learners receive entries and count for nothing; no learner is a voter, incoming or
    outgoing. `homes` may lack members that the host knows from elsewhere. `next_replica` is higher than every id that
    was ever a member's: a lower id that is not a member now was removed, and never comes back. 0 stands for one above
    the highest member. Its encoding: consensus/core/configuration.py."""

    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...] = ()
    outgoing: tuple[ReplicaId, ...] = ()
    homes: tuple[Home, ...] = ()
    next_replica: ReplicaId = 0


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """The members that the group should have. It names all of them, so that proposing it again does no harm. A change
    of `voters` passes through a joint configuration, which the leader ends by itself. A new voter must be a learner
    that caught up (promotion), or the leader refuses. `homes` are those of new members."""

    voters: tuple[ReplicaId, ...]
    learners: tuple[ReplicaId, ...] = ()
    homes: tuple[Home, ...] = ()


@dataclass(frozen=True, slots=True)
class SnapshotMeta:
    """A snapshot holds everything up to and including `index`. `snapshot_id` names its file; `bytes` is its size."""

    index: int
    term: int
    configuration: Configuration
    snapshot_id: str
    size_bytes: int = 0


# --- messages between replicas of one group -------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Message:
    """`incarnation` is the sender's durable start counter."""

    sender: ReplicaId
    to: ReplicaId
    term: int
    incarnation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteRequest(Message):
    """`pre` marks a pre-vote: then `term` is the term the candidate *would* campaign in. `transfer`: the leader itself
    told the candidate to campaign, so voters answer although they believe that it is alive (dissertation section
    3.10)."""

    pre: bool
    last_index: int
    last_term: int
    transfer: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class VoteResponse(Message):
    """A refused pre-vote carries the refuser's own term, which may be higher (bug: pre_vote_refused_without_term)."""

    pre: bool
    granted: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendRequest(Message):
    """Entries follow (previous_index, previous_term). Without entries it is a probe or a commit announcement."""

    previous_index: int
    previous_term: int
    commit: int
    entries: tuple[Entry, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Prepare(Message):
    """Paxos phase 1a: a proposer asks for a promise in its ballot, `term`. It repeats the request until it leads, which
    keeps the acceptors from campaigning. `transfer` is as in `VoteRequest`."""

    transfer: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Promise(Message):
    """Paxos phase 1b. If `granted`, the acceptor accepts nothing in a lower ballot any more, and its log ends at
    (`last_term`, `last_index`). `sending_snapshot`: it is sending its snapshot in response to a `Fetch`."""

    granted: bool
    last_index: int = 0
    last_term: int = 0
    sending_snapshot: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Fetch(Message):
    """A Paxos proposer asks an acceptor that promised for the entries after (`previous_term`, `previous_index`)."""

    previous_index: int
    previous_term: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Suffix(AppendRequest):
    """The response to a `Fetch`. Hosts send it like any append request, but its sender does not lead."""


@dataclass(frozen=True, slots=True, kw_only=True)
class AppendResponse(Message):
    """Success: up to `match_index` the sender's log is durable and equal to the leader's (bug: ack_before_flush).
    Rejection: (`conflict_index`, `conflict_term`) tell the leader where to try next (Raft section 5.3, fast
    back-off)."""

    rejected: bool
    match_index: int
    conflict_index: int = 0
    conflict_term: int = 0
    last_index: int = 0
    forgetful: bool = False
    """The sender may have lost entries it acknowledged, so it counts for nothing."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Heartbeat(Message):
    """Never carries entries and never queues behind them. `commit` is at most the receiver's match index. `round`
    numbers the leader's heartbeat rounds within its term; term and round together identify what a read waits for (R2
    linearizable-reads, bug: read_confirmed_by_its_own_number). `quiesce`: `commit` is the last index, and every member
    holds the log up to there. The leader then sends nothing until something happens, and its followers start no
    election meanwhile."""

    commit: int
    round: int
    quiesce: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class HeartbeatResponse(Message):
    round: int
    match_index: int
    """Up to here the sender's log is durable and known to equal this leader's; 0 when that is not known."""
    forgetful: bool = False
    unapplied: int = 0
    """The entries up to `match_index` that the sender has not applied yet. Safety does not depend on it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CampaignNow(Message):
    """The leader hands over; the dissertation calls this message TimeoutNow (section 3.10). The receiver campaigns at
    once, without a pre-vote, if it is a voter and has flushed the leader's last entry, `last_index`. Otherwise it
    ignores the message (bug: transferee_obeys_at_once)."""

    last_index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadRequest(Message):
    """A follower or learner asks its leader for a read index. `token` is a number of the sender's, which the answer
    repeats. It does not help to confirm leadership: the leader's own (term, round) does that (bug:
    read_confirmed_by_its_own_number)."""

    token: int


@dataclass(frozen=True, slots=True, kw_only=True)
class ReadResponse(Message):
    """`index`: state applied up to it may answer the read. `age_ms`: how long before the answer the heartbeat round
    was sent that confirmed leadership. `refused`: ask again, elsewhere or later."""

    token: int
    index: int = 0
    age_ms: int = 0
    refused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Removed(Message):
    """Tells a replica that it is not a member any more, so that it stops. Sent only when a committed configuration says
    so; `index` is that of its entry."""

    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RejoinRequest(Message):
    """A forgetful replica asks its leader up to which index it must hold the log to count again. `term` is the
    replica's durable term."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RejoinResponse(Message):
    """`last_index`: the leader's last when it answered. `for_incarnation`: the incarnation of the replica that
    asked."""

    last_index: int
    for_incarnation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotOffer(Message):
    """Never travels: a host hands it to its own core when it has received and verified a whole snapshot from the leader
    (`sender`, `term`). The core answers by a `Ready.install` or ignores it."""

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
    """The answer to `Core.read(token)`: a state to which all entries up to `index` were applied may serve the read.
    That state is at most `age_ms` older than the call of `read`. `refused`: there is no index now (no leader, a
    transfer under way, leadership lost); ask again."""

    token: int
    index: int = 0
    age_ms: int = 0
    refused: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Ready:
    """One batch of work for the host.

    `persist_number` > 0: write `install` (a snapshot record), then `hard_state`, then `entries`, to the one ordered
    stream, and call `persisted(persist_number)` when they are durable. `entries` supersede everything at or above
    the first one's index.
    `messages`: may be sent at once (before, or while, the batch is being written).
    `committed`: committed and durable here, in order, to be applied.
    Payloads of `messages` and `committed` may be only in the log on disk (`Entry.stored_bytes`): the host reads them
    back before it sends or applies the entries. If an entry is not in the log any more, it was superseded meanwhile:
    then a message is dropped, as if the network had lost it, and the state machine is about to get a snapshot that
    covers the entry. `entries` always have their payloads.
    `send_snapshot`: peers whose next entry is compacted away; the host streams its newest snapshot to them and reports
    `snapshot_sent(replica, meta, ok)`.
    `install`: a snapshot that the host holds as a verified file: make its record durable, load it into the state
    machine, then report `persisted(number)` and `installed(meta)`.
    `clear_forgetful`: this batch also ends the replica's forgetful mark (W7 forgetful-replicas).
    `reads`: answers to reads; each token comes once.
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


class Randomness(Protocol):
    """The injected source of randomness, `random.Random` by shape."""

    def randrange(self, start: int, stop: int) -> int: ...


@dataclass(frozen=True, slots=True)
class Status:
    """The state of a replica at one moment, for people and checks."""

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
    """Leader whose no-op of this term is applied."""
    match: dict[ReplicaId, int] = field(default_factory=dict)
    unapplied: dict[ReplicaId, int] = field(default_factory=dict)
    """By peer, from its last response to a heartbeat. It is outdated while the group is quiesced."""
    configuration: Configuration | None = None
    """The one in force: the last in the log, committed or not (bug: configuration_effective_at_apply)."""
    configuration_index: int = 0
    """Index of its entry, or of the snapshot that holds it; 0 for the one that the replica was created with."""
    transferee: ReplicaId = 0
    """The replica that leadership is being handed to; 0: none. Proposals and reads are refused meanwhile."""
    quiesced: bool = False
    forgetful: bool = False
    """It neither votes, campaigns, serves nor counts."""
    storage_stalled: bool = False
    removed: bool = False
    """It was told that it is no member any more, and does nothing."""


class Core(Protocol):
    """One replica of one group as a pure state machine. `RaftCore` and `PaxosCore` implement it."""

    def step(self, message: AnyMessage) -> None:
        """Handle a message from a peer. Malformed or foreign ones are counted and dropped, and never raise."""

    def tick(self, elapsed_ms: int, *, beat: bool | None = None) -> None:
        """Time passed. After a stall of the process the host caps `elapsed_ms` at one election timeout. `beat`: whether
        a leader's heartbeat is due, for a host that sends those of all its groups together; None: the core decides by
        the time passed."""

    def propose(self, payload: Payload, crc: int, kind: EntryKind = EntryKind.NORMAL) -> tuple[int, int]:
        """Append a command and return its (term, index). Raises `NotLeader` (with the known leader) or `Busy`
        (uncommitted bytes above the bound)."""

    def connection(self, replica: ReplicaId, *, closed: bool) -> None:
        """The control connection to that replica closed, or is open again. This is a hint and proves nothing."""

    def propose_membership(self, change: MembershipChange) -> tuple[int, int]:
        """Append a configuration and return its (term, index). Raises `NotLeader`, or `MembershipRefused` with the
        reason: a change is under way, the leader has committed no entry of its own term yet, a new voter has not caught
        up, an id was used before, no voters are left. If the group has these members already, nothing is appended, and
        the (term, index) of the configuration in force is returned."""

    def read(self, token: int) -> None:
        """Ask for a read index, at the leader or at any other replica. Exactly one answer comes in `Ready.reads`. The
        read is refused when leadership ends or changes, and at the latest after ten election timeouts. Never raises."""

    def transfer(self, to: ReplicaId) -> None:
        """Hand leadership to a voter. Raises `NotLeader` or `TransferRefused`. Done when `status().leader` changes;
        given up within one election timeout, which `status().transferee` shows."""

    def transfer_problem(self, to: ReplicaId) -> str:
        """Why `transfer(to)` would be refused now, in words; empty when it would not."""

    def storage(self, *, stalled: bool) -> None:
        """The host's disk has stalled, or makes progress again. A leader with a stalled disk hands over or steps down,
        and other replicas with one do not campaign (bug: stalled_leader_stays)."""

    def distrust(self, *, distrusted: bool) -> None:
        """The state machine's state is wrong, or was rebuilt (D1 compared-digests). The replica avoids leadership as
        with a stalled disk, but its log remains available to the next leader (X4 sound-log-is-usable)."""

    def wake(self) -> None:
        """Something happened for which a sleeping group must wake."""

    def persisted(self, number: int) -> None: ...

    def applied(self, index: int) -> None: ...

    def installed(self, meta: SnapshotMeta) -> None: ...

    def snapshot_sent(self, replica: ReplicaId, meta: SnapshotMeta | None, *, ok: bool) -> None: ...

    def compact(self, meta: SnapshotMeta, *, keep_from: int) -> None:
        """The host holds a durable snapshot `meta`; entries below `keep_from` (<= meta.index + 1) are released."""

    def ready(self) -> Ready | None:
        """The next batch of work; None when there is nothing to do."""

    def status(self) -> Status: ...

    def observable_state(self) -> tuple[object, ...]:
        """Stays equal while nothing changes that the group's owner is told of: role, term, leader, readiness, the
        configuration in force and whether it is committed, sleep, removal, a transfer of leadership. Hosts compare it
        after every input, for which a whole `status` is too expensive."""
