"""Define the bytes on a connection between nodes (docs/formats.md).

The dialling node first sends a *hello*, which identifies it. The other node responds with a *verdict*, which accepts or
rejects the connection. The dialling node then sends *frames*, each with a header and the payloads of its messages.

Each of these items has a fixed size or a fixed-size length prefix, so lengths are checked before memory is allocated.
Every item has its own CRC, and a frame's header holds the CRCs of its payloads.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence

from paramserver.consensus.core.checksum import crc32c
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.interface import NodeId, Payload
from paramserver.consensus.transport.errors import BadFrame
from paramserver.consensus.transport.interface import Channel
from paramserver.consensus.transport.messages import number

VERSION = 1
_HELLO = struct.Struct("<4sHH16sI16sQI16s")
_VERDICT = struct.Struct("<4sHBBHH")
_PREFIX = struct.Struct("<2sBBII")
_CRC = struct.Struct("<I")
_CRC_AT = _PREFIX.size
_HELLO_MAGIC, _VERDICT_MAGIC, _FRAME_MAGIC = b"PSNH", b"PSNV", b"PF"
HELLO_BYTES = _HELLO.size + _CRC.size
VERDICT_BYTES = _VERDICT.size + _CRC.size
PREFIX_BYTES = _PREFIX.size + _CRC.size
REFUSAL_BYTES_MAX = 1000
FRAME, BEAT = 1, 2
JOIN_BYTES = 16 << 10
"""Payloads below this size are copied into one buffer, which is cheaper than passing separate buffers to the kernel."""


@dataclass(frozen=True, slots=True)
class Origin:
    """The sender on a connection. `cluster` and `node_uuid` are 16 bytes."""

    cluster: bytes
    node: NodeId
    node_uuid: bytes
    incarnation: int


@dataclass(frozen=True, slots=True)
class PeerHello:
    """The first message on a connection. It names the sender, the channel and the expected receiver."""

    channel: Channel
    origin: Origin
    to_node: NodeId
    to_uuid: bytes


# --- opening --------------------------------------------------------------------------------------------------------


def encode_hello(hello: PeerHello) -> bytes:
    origin = hello.origin
    data = _HELLO.pack(
        _HELLO_MAGIC,
        VERSION,
        hello.channel,
        origin.cluster,
        origin.node,
        origin.node_uuid,
        origin.incarnation,
        hello.to_node,
        hello.to_uuid,
    )
    return data + _CRC.pack(crc32c(data))


def decode_hello(data: bytes) -> PeerHello:
    """Decode a hello. Raises `BadFrame`, which names the field and the expected value."""
    magic, version, channel, cluster, node, uuid, incarnation, to_node, to_uuid = _HELLO.unpack_from(data)
    if magic != _HELLO_MAGIC:
        raise BadFrame(f"hello: begins with {magic.hex()}, expected {_HELLO_MAGIC.hex()}: not a node of this build")
    if version != VERSION:
        raise BadFrame(f"hello: version {version}, expected {VERSION}; run the same version everywhere")
    if _CRC.unpack_from(data, _HELLO.size)[0] != crc32c(data[: _HELLO.size]):
        raise BadFrame("hello: its CRC does not match")
    if channel not in (Channel.CONTROL, Channel.BULK):
        raise BadFrame(f"hello: channel {channel}, expected {Channel.CONTROL} or {Channel.BULK}")
    return PeerHello(
        Channel(channel), Origin(cluster, node, uuid, number("incarnation", incarnation)), to_node, to_uuid
    )


def encode_verdict(refusal: str) -> bytes:
    """Encode the response to a hello. An empty `refusal` accepts the connection."""
    text = refusal.encode()[:REFUSAL_BYTES_MAX]
    head = _VERDICT.pack(_VERDICT_MAGIC, VERSION, not text, 0, len(text), 0)
    return head + _CRC.pack(crc32c(text, crc32c(head))) + text


def verdict_text_bytes(head: bytes) -> int:
    """Return the length of the text that follows a verdict's fixed-size part. Raises `BadFrame`."""
    magic, version, _, _, length, _ = _VERDICT.unpack_from(head)
    if magic != _VERDICT_MAGIC or version != VERSION:
        raise BadFrame(
            f"verdict: begins with {head[:6].hex()}, so this is not the peer port of a node with wire version {VERSION}"
        )
    if length > REFUSAL_BYTES_MAX:
        raise BadFrame(f"verdict: {length} bytes of text, expected at most {REFUSAL_BYTES_MAX}")
    return int(length)


def decode_verdict(head: bytes, text: bytes) -> str:
    """Return the reason for the rejection, or an empty string if the hello was accepted. Raises `BadFrame`."""
    accepted = _VERDICT.unpack_from(head)[2]
    if _CRC.unpack_from(head, _VERDICT.size)[0] != crc32c(text, crc32c(head[: _VERDICT.size])):
        raise BadFrame("verdict: its CRC does not match")
    return "" if accepted else text.decode(errors="replace") or "no reason given"


# --- frames ---------------------------------------------------------------------------------------------------------


def _head(kind: int, header: bytes, payload_bytes: int) -> bytes:
    prefix = _PREFIX.pack(_FRAME_MAGIC, kind, 0, len(header), payload_bytes)
    return prefix + _CRC.pack(crc32c(header, crc32c(prefix))) + header


def beat() -> bytes:
    """Return an empty keepalive frame."""
    return _head(BEAT, b"", 0)


def frame_parts(header: bytes, payloads: Sequence[Payload]) -> list[memoryview]:
    """Return the buffers of a frame for one scatter-gather write. Large payloads are not copied."""
    parts: list[memoryview] = []
    small: list[Payload] = [_head(FRAME, header, sum(map(len, payloads)))]
    for payload in payloads:
        if len(payload) < JOIN_BYTES:
            small.append(payload)
            continue
        if small:
            parts.append(memoryview(b"".join(small)))
            small = []
        parts.append(memoryview(payload))
    if small:
        parts.append(memoryview(b"".join(small)))
    return parts


def decode_prefix(data: Payload, *, bytes_max: int) -> tuple[int, int]:
    """Return the offset of the payloads and the size of the frame that starts `data`. Raises `BadFrame`."""
    magic, kind, reserved, header_bytes, payload_bytes = _PREFIX.unpack_from(data)
    if magic != _FRAME_MAGIC or reserved:
        raise BadFrame(f"frame: begins with {data[:4].hex()}, expected {_FRAME_MAGIC.hex()}, a kind and 0")
    if kind not in (FRAME, BEAT):
        raise BadFrame(f"frame: kind {kind}, expected {FRAME} or {BEAT}")
    if kind == FRAME and not header_bytes:
        raise BadFrame("frame: the header is missing")
    if header_bytes + payload_bytes > (0 if kind == BEAT else bytes_max):
        raise BadFrame(f"frame: {header_bytes + payload_bytes} bytes, expected at most {bytes_max}, and none in a beat")
    return PREFIX_BYTES + header_bytes, PREFIX_BYTES + header_bytes + payload_bytes


def header_of(frame: Payload, payload_at: int) -> bytes:
    """Return a frame's header, which is empty in a keepalive. Raises `BadFrame` if the prefix or header is corrupt."""
    header = bytes(frame[PREFIX_BYTES:payload_at])
    if _CRC.unpack_from(frame, _CRC_AT)[0] != crc32c(header, crc32c(frame[:_CRC_AT])):
        raise BadFrame("frame: the CRC of its header does not match")
    return header
