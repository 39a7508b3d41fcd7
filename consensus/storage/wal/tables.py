"""Encode and decode the payloads of the log's bookkeeping records.

These payloads are the hard state (term, vote and commit index), snapshot metadata, the creation of a replica, and the
*head*. The head is a table of all groups' state at the start of each segment file (W4 segment-heads).

Every variable-length field has a stored length and a size limit. Decoding raises `ValueError` if a payload is too short
or has trailing bytes.
"""

from __future__ import annotations

import struct
from dataclasses import field
from enum import IntFlag

from paramserver.consensus.core.configuration import decode_configuration, encode_configuration
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import GroupId, HardState, Payload, SnapshotMeta
from paramserver.consensus.storage.interface import Creation

HEAD_VERSION = 2
SNAPSHOT_ID_BYTES_MAX = 200
# The fields are index, term, snapshot size, length of the ID, zero, and length of the configuration.
_META = struct.Struct("<QQQHHI")
_REPLICA = struct.Struct("<Q")
_HARD_STATE = struct.Struct("<QQQ")
_HEAD = struct.Struct("<HHI16s16sQQHHIII")
_SEGMENT = struct.Struct("<QQQQQ")
_PEER = struct.Struct("<I16s")
# The fields are group, marks, term, vote, commit, first index, last index, last term, and the lengths of the encoded
# snapshot metadata and creation.
_GROUP = struct.Struct("<IIQQQQQQII")
_TOMBSTONE = struct.Struct("<IQ")


class Mark(IntFlag):
    """Durable flags that record what a replica may have lost."""

    FORGETFUL = 1
    """The replica may have lost entries that it acknowledged."""
    HARD_STATE_LOST = 4
    """The replica may have lost its term, vote or identity. It must never run again under the same ID."""


NO_MARKS = Mark(0)


class HeadFlag(IntFlag):
    UNKNOWN_LOST = 1
    """Some batches (log writes) are completely unreadable. They may have held records of groups not in the head."""


NO_FLAGS = HeadFlag(0)


@dataclass(frozen=True, slots=True)
class SegmentRow:
    """The head's description of an older segment that is still in use.

    `end` is the offset at which the segment's data ends. The segment was written in numbered batches, and
    `durable_batch` is the last batch that is known to have been synced. `durable_batch` equals `last_batch`, unless the
    server exited while still writing this segment.
    """

    number: int
    end: int
    first_batch: int
    last_batch: int
    durable_batch: int


@dataclass(frozen=True, slots=True)
class GroupRow:
    """The state of a group at the time when the head was written.

    The log holds the entries from `first_index` to `last_index` inclusive. It holds no entries if `last_index` is below
    `first_index`.
    """

    group: GroupId
    marks: Mark
    hard_state: HardState
    first_index: int
    last_index: int
    last_term: int
    snapshot: SnapshotMeta | None
    create: Creation | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Head:
    """The table at the start of a segment.

    It repeats all state other than log entries, so that an older segment can be recycled as soon as its entries are no
    longer needed.
    """

    cluster: bytes
    node: int
    node_uuid: bytes
    incarnation: int
    next_segment: int
    flags: HeadFlag = NO_FLAGS
    peers: dict[int, bytes] = field(default_factory=dict)
    segments: tuple[SegmentRow, ...] = ()
    groups: tuple[GroupRow, ...] = ()
    tombstones: tuple[tuple[GroupId, int], ...] = ()


class _Reader:
    def __init__(self, data: Payload) -> None:
        self._data = memoryview(data)
        self._at = 0

    def take(self, layout: struct.Struct) -> tuple[int, ...]:
        values: tuple[int, ...] = layout.unpack(self.bytes(layout.size))
        return values

    def bytes(self, length: int) -> bytes:
        if length > len(self._data) - self._at:
            raise ValueError(f"cannot read {length} bytes at offset {self._at} of a {len(self._data)}-byte payload")
        self._at += length
        return bytes(self._data[self._at - length : self._at])

    def end(self) -> None:
        if self._at != len(self._data):
            raise ValueError(f"{len(self._data) - self._at} bytes too many")


def encode_hard_state(state: HardState) -> bytes:
    return _HARD_STATE.pack(state.term, state.vote, state.commit)


def decode_hard_state(data: Payload) -> HardState:
    if len(data) != _HARD_STATE.size:
        raise ValueError(f"a hard state of {len(data)} bytes, expected {_HARD_STATE.size}")
    return HardState(*_HARD_STATE.unpack(data))


def encode_meta(meta: SnapshotMeta) -> bytes:
    """Encode snapshot metadata. Raises `ValueError` if the ID is too long or the configuration is invalid."""
    name = meta.snapshot_id.encode()
    if len(name) > SNAPSHOT_ID_BYTES_MAX:
        raise ValueError(f"snapshot id of {len(name)} bytes is over the limit of {SNAPSHOT_ID_BYTES_MAX}")
    configuration = encode_configuration(meta.configuration)
    return _META.pack(meta.index, meta.term, meta.size_bytes, len(name), 0, len(configuration)) + name + configuration


def decode_meta(data: Payload) -> SnapshotMeta:
    reader = _Reader(data)
    index, term, size, name_bytes, _, configuration_bytes = reader.take(_META)
    name = reader.bytes(name_bytes).decode()
    configuration = decode_configuration(reader.bytes(configuration_bytes))
    reader.end()
    return SnapshotMeta(index, term, configuration, name, size)


def encode_creation(create: Creation) -> bytes:
    return _REPLICA.pack(create.replica) + encode_configuration(create.configuration)


def decode_creation(data: Payload) -> Creation:
    (replica,) = _REPLICA.unpack_from(data)
    return Creation(replica, decode_configuration(memoryview(data)[_REPLICA.size :]))


def encode_head(head: Head) -> bytes:
    counts = (len(head.peers), 0, len(head.segments), len(head.groups), len(head.tombstones))
    owner = (head.node, head.cluster, head.node_uuid, head.incarnation)
    parts = [_HEAD.pack(HEAD_VERSION, head.flags, *owner, head.next_segment, *counts)]
    parts += [_PEER.pack(node, uuid) for node, uuid in sorted(head.peers.items())]
    parts += [
        _SEGMENT.pack(row.number, row.end, row.first_batch, row.last_batch, row.durable_batch) for row in head.segments
    ]
    for row in head.groups:
        meta = b"" if row.snapshot is None else encode_meta(row.snapshot)
        create = b"" if row.create is None else encode_creation(row.create)
        state = row.hard_state
        numbers = (state.term, state.vote, state.commit, row.first_index, row.last_index, row.last_term)
        parts += [_GROUP.pack(row.group, row.marks, *numbers, len(meta), len(create)), meta, create]
    parts += [_TOMBSTONE.pack(*tombstone) for tombstone in head.tombstones]
    return b"".join(parts)


def decode_head(data: Payload) -> Head:
    """Decode a head. Raises `ValueError` if its version is unknown or its length is wrong."""
    reader = _Reader(data)
    version, flags, node, cluster, node_uuid, incarnation, next_segment, *counts = _HEAD.unpack(
        reader.bytes(_HEAD.size)
    )
    if version != HEAD_VERSION:
        raise ValueError(f"head of version {version}")
    peer_count, _, segment_count, group_count, tombstone_count = counts
    peers = dict(_PEER.unpack(reader.bytes(_PEER.size)) for _ in range(peer_count))
    segments = tuple(SegmentRow(*reader.take(_SEGMENT)) for _ in range(segment_count))
    groups = tuple(_decode_group(reader) for _ in range(group_count))
    tombstones = tuple((group, replica) for group, replica in (reader.take(_TOMBSTONE) for _ in range(tombstone_count)))
    reader.end()
    return Head(
        cluster=cluster,
        node=node,
        node_uuid=node_uuid,
        incarnation=incarnation,
        next_segment=next_segment,
        flags=HeadFlag(flags),
        peers=peers,
        segments=segments,
        groups=groups,
        tombstones=tombstones,
    )


def _decode_group(reader: _Reader) -> GroupRow:
    group, marks, term, vote, commit, first, last, last_term, meta_bytes, create_bytes = reader.take(_GROUP)
    meta = decode_meta(reader.bytes(meta_bytes)) if meta_bytes else None
    create = decode_creation(reader.bytes(create_bytes)) if create_bytes else None
    return GroupRow(group, Mark(marks), HardState(term, vote, commit), first, last, last_term, meta, create)
