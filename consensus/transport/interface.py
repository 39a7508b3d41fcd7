"""The interface of a transport between nodes.

Owns the envelope, which says to which group a message belongs. Invariants: `send` never blocks, and does not raise when
the peer is away; on each channel to a peer, envelopes arrive in order or not at all. Must not know: what messages mean.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from enum import IntEnum
from typing import Protocol, TypeAlias

from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import AnyMessage, GroupId, Message, NodeId, Payload, ReplicaId, SnapshotMeta

Post: TypeAlias = Callable[[Callable[[], None]], object]
"""`loop.call_soon_threadsafe`: have something run on the host's thread, soon, in order."""

NOTE_BYTES_MAX = 4096
"""Maximum length of an envelope's note, and of a report. The sender refuses longer ones."""
ROWS_MAX = 4096
"""Maximum number of rows of each kind in a heartbeat between nodes, and in its answer."""


class Channel(IntEnum):
    """Control carries votes, heartbeats and answers; bulk carries entries and snapshot chunks."""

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
    """`next_offset`: the receiver holds everything before it. `refused`: the transfer ends, and another must start
    over. `installed`: the snapshot is in its state machine."""

    snapshot_id: str
    next_offset: int
    refused: bool = False
    installed: bool = False
    index: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class SnapshotRequest(Message):
    """A replica whose state is not to be trusted asks its leader for a snapshot that goes at least up to `index`,
    although its log lacks nothing."""

    index: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Report(Message):
    """A message from one replica's state machine to another's (digests, verdicts), opaque here. It wakes no sleeping
    group, promises nothing, and may be lost."""

    content: bytes


@dataclass(frozen=True, slots=True)
class AsleepRow:
    """A sleeping group: its leader on the sending node, its replica on the receiving one, and the commit index, up to
    which both hold the log."""

    group: GroupId
    leader: ReplicaId
    replica: ReplicaId
    term: int
    commit: int


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeHeartbeat(Message):
    """One heartbeat for all groups that two nodes share. It belongs to no group, so sender, receiver, term and the
    envelope's group are 0. `rows` hold the heartbeats of groups that are awake. `asleep` is the number of those that
    sleep, and `asleep_hash` the hash of their rows, which are `listed` only after the other node said that its hash
    differs."""

    sender: ReplicaId = 0
    to: ReplicaId = 0
    term: int = 0
    rows: tuple[Envelope, ...] = ()
    asleep: int = 0
    asleep_hash: int = 0
    listed: bool = False
    asleep_rows: tuple[AsleepRow, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeHeartbeatAnswer(Message):
    """`rows` hold the answers of groups that are awake. `differs`: this node has another hash; `differing`: groups
    whose listed row differs here. Neither counts as a sign of life within a group."""

    sender: ReplicaId = 0
    to: ReplicaId = 0
    term: int = 0
    rows: tuple[Envelope, ...] = ()
    differs: bool = False
    differing: tuple[GroupId, ...] = ()


TransportMessage: TypeAlias = (
    AnyMessage | SnapshotChunk | SnapshotAnswer | SnapshotRequest | Report | NodeHeartbeat | NodeHeartbeatAnswer
)


@dataclass(frozen=True, slots=True)
class Envelope:
    """A message of one group. `note` is an opaque annotation by the sender's state machine (digests)."""

    group: GroupId
    message: TransportMessage
    note: bytes = b""


def unpacked(envelopes: Iterable[Envelope]) -> Iterator[Envelope]:
    """The messages of groups, also those in the rows of heartbeats between nodes."""
    for envelope in envelopes:
        if isinstance(envelope.message, NodeHeartbeat | NodeHeartbeatAnswer):
            yield from envelope.message.rows
        else:
            yield envelope


class Receiver(Protocol):
    """The runtime, as a transport sees it."""

    def received(self, node: NodeId, envelopes: Sequence[Envelope]) -> None: ...

    def connection(self, node: NodeId, *, closed: bool) -> None:
        """The control connection to that node closed, or is open (again). A closure may be reported twice."""


class Transport(Protocol):
    def bind(self, receiver: Receiver) -> None: ...

    def send(self, node: NodeId, channel: Channel, envelopes: Sequence[Envelope]) -> None: ...
