"""Encode envelopes as the header and payloads of a frame, and decode them.

An envelope is a message together with the ID of its consensus group. A frame carries several envelopes from one node to
another. The decoder checks lengths and ranges before it builds a message, and returns payloads as views into the
received bytes. Protobuf objects never leave the encoding modules.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence

from google.protobuf.message import DecodeError

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.interface import AppendRequest, Payload
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.interface import (
    Envelope,
    NodeHeartbeat,
    NodeHeartbeatAnswer,
    SnapshotChunk,
    TransportMessage,
)
from paramserver.consensus.transport.messages import Cursor, decode_envelope, encode_envelope, size_of
from paramserver.consensus.v1 import consensus_pb2 as pb

ENVELOPES_MAX = 4096
"""The maximum number of messages in a received frame."""
ENTRIES_MAX = 65536
"""The maximum number of log entries in a received frame."""
ENTRY_HEADER_BYTES = 32
"""The approximate size of one entry in a frame's header."""
ROW_BYTES = 40
"""The approximate size of one group's row in a `NodeHeartbeat`."""
CHECK_BYTES = 4 << 20
"""The number of bytes that `verified` checks in one step. This is more than most frames hold, and takes under 1 ms."""


def carried_bytes(message: TransportMessage) -> int:
    """Return the approximate size of a message's payloads, entry headers and heartbeat rows (one row per group)."""
    if isinstance(message, AppendRequest):
        return sum(ENTRY_HEADER_BYTES + size_of(entry.payload) for entry in message.entries)
    if isinstance(message, NodeHeartbeat):
        return ROW_BYTES * (len(message.rows) + len(message.asleep_rows) + len(message.leaderships))
    if isinstance(message, NodeHeartbeatAnswer):
        rows = len(message.rows) + len(message.differing) + len(message.confirmed)
        return ROW_BYTES * rows + sum(len(row.note) for row in message.rows)
    return size_of(message.data) if isinstance(message, SnapshotChunk) else 0


# --- out ------------------------------------------------------------------------------------------------------------


def encode(envelopes: Sequence[Envelope]) -> tuple[bytes, list[Payload]]:
    """Return the header and payloads of a frame.

    Raises `InvariantViolated` if an envelope's `note` is longer than `NOTE_BYTES_MAX`.
    """
    header = pb.Header()
    payloads: list[Payload] = []
    for envelope in envelopes:
        encode_envelope(header.envelopes.add(), envelope, payloads)
    return header.SerializeToString(), payloads


# --- in -------------------------------------------------------------------------------------------------------------


def decode(header: bytes, payload: memoryview, incarnation: int) -> tuple[Envelope, ...]:
    """Return the envelopes of a frame. `incarnation` is the number of times that the sending node has started.

    Payload CRCs are checked later by `verified`. Raises `BadFrame`, which names the field and the expected value.
    """
    try:
        parsed = pb.Header.FromString(header)
    except (DecodeError, ValueError) as error:
        raise BadFrame("header: not a Header") from error
    if len(parsed.envelopes) > ENVELOPES_MAX:
        raise BadFrame(f"envelopes: {len(parsed.envelopes)}, expected at most {ENVELOPES_MAX}")
    entries = sum(len(envelope.append_request.entries) for envelope in parsed.envelopes)
    if entries > ENTRIES_MAX:
        raise BadFrame(f"entries: {entries}, expected at most {ENTRIES_MAX}")
    cursor = Cursor(payload)
    envelopes = tuple(decode_envelope(envelope, incarnation, cursor) for envelope in parsed.envelopes)
    cursor.done()
    return envelopes


# --- checksums ------------------------------------------------------------------------------------------------------


def verified(envelopes: Sequence[Envelope], dropped: Counter[str]) -> Iterator[list[Envelope] | None]:
    """Check the CRCs of all payloads in steps, so that an event loop can do other work in between.

    This generator yields None after every `CHECK_BYTES`. Its last value is the list of intact envelopes. Corrupt
    envelopes are counted in `dropped`.
    """
    good: list[Envelope] = []
    budget = CHECK_BYTES
    for envelope in envelopes:
        sound = True
        for payload, crc in _payloads(envelope.message):
            seen, view = 0, memoryview(payload).cast("B")
            for start in range(0, len(view), CHECK_BYTES):
                piece = view[start : start + CHECK_BYTES]
                seen = crc32c(piece, seen)
                budget -= len(piece)
                if budget < 0:
                    budget = CHECK_BYTES
                    yield None
            sound = sound and seen == crc
        if sound:
            good.append(envelope)
        else:
            dropped["payload_damaged"] += 1
    yield good


def _payloads(message: TransportMessage) -> list[tuple[Payload, int]]:
    if isinstance(message, AppendRequest):
        return [(entry.payload, entry.crc) for entry in message.entries]
    return [(message.data, message.crc)] if isinstance(message, SnapshotChunk) else []
