"""Passes simulated messages through the real wire encoder and decoder.

The run fails unless the decoded messages, including their payloads, equal the originals.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from paramserver.consensus.core.configuration import next_replica_of
from paramserver.consensus.core.interface import NodeId
from paramserver.consensus.simulation.errors import Violated
from paramserver.consensus.transport.codec import decode, encode, verified
from paramserver.consensus.transport.interface import Envelope, SnapshotChunk
from paramserver.consensus.transport.sockets import wire


def through_codec(source: NodeId, envelopes: Sequence[Envelope]) -> Sequence[Envelope]:
    """Encode the envelopes as one frame and decode them. Raises `Violated` if the result differs."""
    data = b"".join(wire.frame_parts(*encode(envelopes)))
    payload_at, size = wire.decode_prefix(data, bytes_max=len(data))
    payload = memoryview(data)[payload_at:size]
    parsed = verified(decode(wire.header_of(data, payload_at), payload, envelopes[0].message.incarnation))
    if parsed != [_written_out(envelope) for envelope in envelopes]:
        raise Violated(f"the codec changed what node {source} sent: {envelopes} became {parsed}")
    return parsed


def _written_out(envelope: Envelope) -> Envelope:
    """Return the envelope that decoding should produce.

    It can differ from the original only for a snapshot chunk. If the snapshot's configuration leaves `next_replica`
    unset, the encoder fills it in.
    """
    message = envelope.message
    if not isinstance(message, SnapshotChunk):
        return envelope
    configuration = message.meta.configuration
    configuration = replace(configuration, next_replica=next_replica_of(configuration))
    return replace(envelope, message=replace(message, meta=replace(message.meta, configuration=configuration)))
