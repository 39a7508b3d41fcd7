"""Define the interface of a transport between nodes, and the messages that are not part of the consensus protocol.

A *host* is the runtime that drives all consensus groups on one node. Messages are sent in envelopes, which name the
consensus group. `send` never blocks, and does not raise if the peer is unreachable. On each channel to a peer,
envelopes arrive in order or are lost.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Protocol, TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import AnyMessage, GroupId, Message, NodeId, Payload, ReplicaId, SnapshotMeta
from paramserver.consensus.transport.fitness import FitnessReport

Post: TypeAlias = Callable[[Callable[[], None]], object]
"""Schedules a function to run soon and in order on the host's thread, like `loop.call_soon_threadsafe`."""

NOTE_BYTES_MAX = 4096
"""The maximum length of an envelope's note or of a `Report`. The sender rejects longer ones."""
ROWS_MAX = 4096
"""The maximum number of rows of each kind in a `NodeHeartbeat` or `NodeHeartbeatAnswer`."""


class Channel(IntEnum):
    """The control channel carries votes, heartbeats and responses. The bulk channel carries entries and snapshots."""

    CONTROL = 1
    BULK = 2


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotChunk(Message):
    """A piece of a snapshot for a follower; `crc` is the CRC32C of `data`."""

    meta: SnapshotMeta
    offset: int
    data: Payload
    crc: int
    last: bool


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotAnswer(Message):
    """The response to a `SnapshotChunk`.

    The receiver holds all bytes before `next_offset`. `refused` ends the transfer, and a new one must start from the
    beginning. `installed` means that the receiver's state machine has loaded the snapshot.
    """

    snapshot_id: str
    next_offset: int
    refused: bool = False
    installed: bool = False
    index: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotRequest(Message):
    """A request for a snapshot that covers `index`.

    A replica sends this when its state machine holds incorrect data, even though its log is complete.
    """

    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Report(Message):
    """An opaque message between two replicas' state machines, such as a digest or the result of comparing digests.

    It may be lost. It does not wake a *sleeping* (quiesced) group, which is an idle group that has stopped sending its
    own heartbeats.
    """

    content: bytes


@dataclass(frozen=True, slots=True)
class AsleepRow:
    """The state of one sleeping (quiesced) group.

    `leader` is on the sending node, and `replica` is on the receiving node. Both hold the log up to `commit`.
    """

    group: GroupId
    leader: ReplicaId
    replica: ReplicaId
    term: int
    commit: int


Leadership: TypeAlias = tuple[GroupId, ReplicaId, ReplicaId, int]
"""A group, its leader, one of its other replicas, and the term."""


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeHeartbeat(Message):
    """A single heartbeat for all groups that two nodes share. Its sender, receiver, term and group are 0.

    `leaderships` lists the awake groups that the sender leads, and `rows` holds the heartbeats of those with news.

    Sleeping groups are normally only summarized: `asleep` is their count, and `asleep_hash` is the hash of their
    `AsleepRow`s. If the other node reports a different hash, the sender lists them in `asleep_rows` and sets `listed`.
    """

    sender: ReplicaId = 0
    to: ReplicaId = 0
    term: int = 0
    rows: tuple[Envelope, ...] = ()
    asleep: int = 0
    asleep_hash: int = 0
    listed: bool = False
    asleep_rows: tuple[AsleepRow, ...] = ()
    leaderships: tuple[Leadership, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeHeartbeatAnswer(Message):
    """The response to a `NodeHeartbeat`. `rows` holds the responses of the active groups.

    `differs` means that the responding node computed a different hash for the sleeping groups. `differing` names the
    groups in the heartbeat's `asleep_rows` that have a different state on the responding node. A group's leader does
    not treat either field as a response to its own heartbeat.
    """

    sender: ReplicaId = 0
    to: ReplicaId = 0
    term: int = 0
    rows: tuple[Envelope, ...] = ()
    differs: bool = False
    differing: tuple[GroupId, ...] = ()
    confirmed: tuple[Leadership, ...] = ()
    """The heartbeat's leaderships that the replicas on the responding node follow."""


TransportMessage: TypeAlias = (
    AnyMessage
    | SnapshotChunk
    | SnapshotAnswer
    | SnapshotRequest
    | Report
    | NodeHeartbeat
    | NodeHeartbeatAnswer
    | FitnessReport
)


@dataclass(frozen=True, slots=True)
class Envelope:
    """A message together with the ID of its group.

    `note` holds opaque bytes that the sender's state machine attaches to the message, such as digests of its state.
    """

    group: GroupId
    message: TransportMessage
    note: bytes = b""


def unpacked(envelopes: Iterable[Envelope]) -> Iterator[Envelope]:
    """Yield the messages of individual groups, including those inside node heartbeats."""
    for envelope in envelopes:
        if isinstance(envelope.message, NodeHeartbeat | NodeHeartbeatAnswer):
            yield from envelope.message.rows
        elif not isinstance(envelope.message, FitnessReport):
            yield envelope


class Receiver(Protocol):
    """The callbacks through which a transport reports to the runtime."""

    def received(self, node: NodeId, envelopes: Sequence[Envelope]) -> None: ...

    def connection(self, node: NodeId, *, closed: bool) -> None:
        """Report that the control connection to a node closed or opened. A closure may be reported twice."""


class Transport(Protocol):
    def bind(self, receiver: Receiver) -> None: ...

    def send(self, node: NodeId, channel: Channel, envelopes: Sequence[Envelope]) -> None: ...

    def has_backlog(self, node: NodeId) -> bool:
        """Return whether earlier messages on the bulk channel still wait to be sent to that node."""
