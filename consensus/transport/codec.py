"""Encode envelopes as the header and payloads of a frame, and decode them.

An envelope is a message together with the ID of its consensus group. A frame carries several envelopes from one node to
another. The decoder checks lengths and ranges before it builds a message, and returns payloads as views into the
received bytes. Protobuf objects never leave the encoding modules.
"""

from __future__ import annotations

from collections.abc import Sequence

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
from paramserver.consensus.transport.messages import Cursor, decode_envelope, encode_envelope
from paramserver.consensus.v1 import consensus_pb2 as pb

ENVELOPES_MAX = 4096
"""The maximum number of messages in a received frame."""
ENTRIES_MAX = 65536
"""The maximum number of log entries in a received frame."""
ENTRY_HEADER_BYTES = 32
"""The approximate size of one entry in a frame's header."""
ROW_BYTES = 40
"""The approximate size of one group's row in a `NodeHeartbeat`."""


def carried_bytes(message: TransportMessage) -> int:
    """Return the approximate size of a message's payloads, entry headers and heartbeat rows (one row per group)."""
    if isinstance(message, AppendRequest):
        size = 0
        for entry in message.entries:
            size += ENTRY_HEADER_BYTES + len(entry.payload)
        return size
    if isinstance(message, NodeHeartbeat):
        return ROW_BYTES * (len(message.rows) + len(message.asleep_rows) + len(message.leaderships))
    if isinstance(message, NodeHeartbeatAnswer):
        rows = len(message.rows) + len(message.differing) + len(message.confirmed)
        return ROW_BYTES * rows + sum(len(row.note) for row in message.rows)
    return len(message.data) if isinstance(message, SnapshotChunk) else 0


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


def decode(header: bytes, payload: memoryview, incarnation: int) -> list[Envelope]:
    """Return the envelopes of a frame. `incarnation` is the number of times that the sending node has started.

    Payload CRCs are checked later by `verified`. Raises `BadFrame`, which names the field and the expected value.
    """
    try:
        parsed = pb.Header.FromString(header)
    except (DecodeError, ValueError) as error:
        raise BadFrame("header: not a Header") from error
    if len(parsed.envelopes) > ENVELOPES_MAX:
        raise BadFrame(f"envelopes: {len(parsed.envelopes)}, expected at most {ENVELOPES_MAX}")
    cursor, envelopes, entries = Cursor(payload), [], 0
    for envelope in parsed.envelopes[:]:  # Protobuf makes a list faster than it iterates.
        entries += len(envelope.append_request.entries)
        if entries > ENTRIES_MAX:
            raise BadFrame(f"entries: {entries}, expected at most {ENTRIES_MAX}")
        envelopes.append(decode_envelope(envelope, incarnation, cursor))
    cursor.done()
    return envelopes


def verified(envelopes: Sequence[Envelope]) -> list[Envelope]:
    """Return the envelopes whose payloads all match their CRCs."""
    intact = []
    for envelope in envelopes:
        message = envelope.message
        matches = not isinstance(message, SnapshotChunk) or crc32c(message.data) == message.crc
        if isinstance(message, AppendRequest):
            for entry in message.entries:
                matches = matches and crc32c(entry.payload) == entry.crc
        if matches:
            intact.append(envelope)
    return intact
