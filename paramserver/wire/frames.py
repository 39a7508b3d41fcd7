"""Defines the layout of the frames that carry gradients and weights, a stream's hello, and the frames of pulls.

A worker sends runs of blocks, and the leader replies to them (`runs.py`). A server responds to a pull with a
`BlockFrame` for each block, which is a fixed-size slice of the model. In the .proto file, all frames have a header in
field 1 and a payload in field 15.

This module handles those two fields itself to avoid copies. Encoding copies the payload once, and decoding returns a
view of the received message. Any other valid protobuf encoding falls back to the generated parser. A data connection
(`paramserver.net.lanes`) sends the header and the payload separately, so it avoids the remaining copy.

Decoding raises `Refusal` unless all enum values are known, all numbers are in range, and the payload is no larger than
a block.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum
from itertools import compress
from operator import attrgetter
from typing import Any

from google.protobuf.message import DecodeError

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.model.spec import BLOCK_TENSORS_MAX, STEP_MAX
from paramserver.numerics import gradient_codecs
from paramserver.numerics.codecs import Codec
from paramserver.numerics.types import BLOCK_BYTES_MAX, RANKS_MAX
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import enum_value
from paramserver.wire.varint import varint

PROTOCOL = 1
"""The protocol version that is sent in `PushHello.protocol`."""
PAYLOAD_BYTES_MAX = BLOCK_BYTES_MAX
HEADER_BYTES_MAX = 32_768
"""The maximum size of a header. It has room for the hyperparameters of the maximum number of parameter groups."""
NEXT_WEIGHTS_PART = 255
"""A special value of `Run.part`, for loading a checkpoint that was taken in the middle of a step.

Some blocks in such a checkpoint had already applied the step. For each of those blocks, this part holds the weights
after the step. It is sent after the block's other parts.
"""
SCALARS_MAX = 2 + 2 * BLOCK_TENSORS_MAX + RANKS_MAX
"""The most scalars that a block stores alongside its arrays. With parameter groups, it stores a norm and a count per
tensor. Without them, it stores up to two scalars for the norm and two per tensor. In asynchronous training, it also
stores a clock per rank.
"""
IDENTITY_BYTES = 16
"""The length of a cluster id."""

_HEADER_TAG = 0x0A  # field 1, length-delimited
_PAYLOAD_TAG = 0x7A  # field 15, length-delimited
_EMPTY = memoryview(b"")
_SINGLE = ("view", "term", "age_ms", "records", "edits")
_REPEATED = ("clocks", "scalars")
_single_fields, _repeated_fields = attrgetter(*_SINGLE), attrgetter(*_REPEATED)


class PushKind(IntEnum):
    GRADIENT = 1
    SKIP = 2
    """Skips the entire step. The version increases by one, and nothing else changes."""
    EMPTY = 3
    """Contributes zeros to the sum without sending them."""
    INITIAL = 4
    RELEASE = 5
    """Allows the leader to apply this step. If the ranks set `Run.hold`, the leader keeps the step's sums
    unapplied until this frame arrives (S15 held-sums). The frame has no gradient.
    """
    REWIND = 6
    """Acknowledges RESEND and has no gradient. The next frames restart at the lowest unacknowledged block."""


class BlockStatus(IntEnum):
    APPLIED = 1
    DUPLICATE = 2
    STREAM_OPEN = 3
    VALUE = 4
    STORED = 5
    NOT_NEWER = 6
    """The pull requested only a newer version, and there is none. `version` is the current version."""
    WAIT = 7
    """Carries no block. It tells a low-priority (`patient`) pull that it is queued behind other pulls."""
    SUMMED = 8
    """The block's sum is complete, and `norm` is the norm of its mean gradient. If the rank set `want_sums`, the
    payload is the sum. The final response follows later.
    """
    RELEASED = 9
    """The response to RELEASE."""
    RESEND = 10
    """The leader dropped frames of this stream because the view (the assignment of ranks to workers) changed. It
    ignores further frames until it receives REWIND.
    """
    TIMES = 11
    """The response to `want_times`. Its `scalars` are the number of steps, and their waiting and committing seconds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """The first frame of a PushPull or Initialize stream.

    It identifies the model and the rank. It also states which view (assignment of ranks to workers), lease and
    placement the worker assumes, so that the leader can reject an outdated worker.
    """

    cluster: bytes
    group: int
    model: int
    generation: int
    placement_epoch: int
    view: int = 0
    rank: int = 0
    lease_epoch: int = 0
    want_weights: bool = False
    initialization_epoch: int = 0
    protocol: int = PROTOCOL
    weights_codec: Codec = Codec.FP32
    """The encoding of the weights that the server returns on this stream."""
    lane: int = 0
    """The newest version of data connections (`paramserver.net.lanes`) that the client supports, or 0 for none."""
    resumed_step: int | None = None
    """The step at which a restarted rank resumed. The rank makes no `gather` calls for earlier steps."""
    want_sums: bool = False
    """The rank updates its own copy of the model, so it needs each sum and the digest of each new version."""
    resends: bool = False
    """Whether the rank can handle RESEND. If it can, its stream stays open when the view changes, as long as the rank's
    own lease is unchanged.
    """


# A frame is never modified. The class is not frozen only because that makes it five times slower to create.
@dataclass(slots=True, kw_only=True)
class BlockFrame:
    """A server's response to a pull or a lookup, about one block. The block is now at `version`.

    If the frame carries weights, they are exactly that version. A frame that is sent to several streams is encoded once
    and caches the bytes in `encoded`.
    """

    block: int
    step: int
    version: int
    status: BlockStatus
    codec: Codec = Codec.FP32
    crc: int = 0
    """The CRC32C of `payload`."""
    view: int = 0
    term: int = 0
    age_ms: int = 0
    """In a linearizable or bounded pull, an upper limit on staleness. The weights include every update that was
    acknowledged at least `age_ms` before the server read them.
    """
    scalars: tuple[float, ...] = ()
    """In a pull of a pinned (checkpoint) version, the block's optimizer scalars."""
    payload: memoryview | bytes = b""
    records: bool = False
    """In a pull of a pinned version, whether the group stores per-rank state from `track()` for the model."""
    clocks: tuple[int, ...] = ()
    """In asynchronous training, the number of pushes from each rank that `version` includes."""
    edits: int = 0
    """In a lookup, the number of writes and deletions that the rows may include. `step` is then the highest version
    whose updates they may include, which can exceed `version` in asynchronous training.
    """
    encoded: bytes = field(default=b"", init=False, repr=False, compare=False)


def encode_block(frame: BlockFrame) -> bytes:
    if frame.encoded:
        return frame.encoded
    data = join_frame(block_header(frame), frame.payload)
    frame.encoded = data  # This is only a cache, so the frame's value does not change.
    return data


def block_header(frame: BlockFrame) -> bytes:
    """Serialize all fields of the frame except its payload."""
    header = pb.BlockHeader(
        block=frame.block,
        step=frame.step,
        version=frame.version,
        status=int(frame.status),  # type: ignore[arg-type]
        codec=int(frame.codec),  # type: ignore[arg-type]
        crc=frame.crc,
    )
    # Most frames leave most fields empty, and setting a field costs much more than testing it.
    for name in compress(_SINGLE, _single_fields(frame)):
        setattr(header, name, getattr(frame, name))
    for name in compress(_REPEATED, _repeated_fields(frame)):
        getattr(header, name).extend(getattr(frame, name))
    return header.SerializeToString()


def decode_block(data: bytes) -> BlockFrame:
    """Parse a block frame. If it is invalid or too large, raise a `Refusal` that names the field."""
    return _block(*parse_frame(data, pb.BlockHeader, pb.BlockFrame))


def join_block(header: bytes, payload: memoryview) -> BlockFrame:
    """Build a block frame from a header and a payload that were received separately. May raise `Refusal`."""
    return _block(parse_header(pb.BlockHeader, header), payload)


def _block(header: Any, payload: memoryview) -> BlockFrame:
    codec = enum_value(Codec, "codec", header.codec or Codec.FP32)
    gradient_codecs.check_bound(codec, len(payload))
    return BlockFrame(
        block=header.block,
        step=bounded("step", header.step),
        version=bounded("version", header.version),
        status=enum_value(BlockStatus, "status", header.status),
        codec=codec,
        crc=header.crc,
        view=bounded("view", header.view),
        term=header.term,
        age_ms=bounded("age_ms", header.age_ms),
        clocks=tuple(header.clocks),
        records=header.records,
        edits=header.edits,
        scalars=tuple(header.scalars),
        payload=payload,
    )


def mask_bytes(mask: int) -> bytes:
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


# --- Protobuf encoding of the header and payload fields


def join_frame(header: bytes, *payloads: bytes | memoryview) -> bytes:
    """Encode the header and the concatenated payloads as one message, with one copy. Omit an empty payload."""
    prefix = b"\x0a" + varint(len(header)) + header
    if not (size := sum(map(len, payloads))):
        return prefix
    return b"".join((prefix, b"\x7a", varint(size), *payloads))


def split_frame(data: bytes) -> tuple[memoryview, memoryview] | None:
    """Return views of the header and the payload, or None if `data` is not laid out as `join_frame` writes it."""
    view = memoryview(data)
    if not data or data[0] != _HEADER_TAG:
        return None
    length, start = _read_varint(data, 1)
    end = start + length
    if length < 0 or end > len(data):
        return None
    if end == len(data):
        return view[start:end], _EMPTY
    if data[end] != _PAYLOAD_TAG:
        return None
    size, payload_start = _read_varint(data, end + 1)
    if size < 0 or payload_start + size != len(data):
        return None
    return view[start:end], view[payload_start:]


def parse_frame(
    data: bytes, header_kind: Any, frame_kind: Any, bytes_max: int = PAYLOAD_BYTES_MAX
) -> tuple[Any, memoryview]:
    """Return the parsed header of a gRPC message, and a view of its payload. May raise `Refusal`."""
    parts = split_frame(data)
    try:
        if parts is not None:
            header, payload = header_kind(), parts[1]
            header.ParseFromString(parts[0])
        else:
            frame = frame_kind()
            frame.ParseFromString(data)
            header, payload = frame.header, memoryview(frame.payload)
    except DecodeError:
        raise Refusal(
            Reason.INVALID,
            f"frame: expected a {frame_kind.DESCRIPTOR.name} message, received {len(data)} bytes that cannot be parsed",
            field="frame",
            expected=frame_kind.DESCRIPTOR.name,
            received=f"{len(data)} bytes",
        ) from None
    if len(payload) > bytes_max:
        raise invalid("payload", f"at most {bytes_max} bytes", f"{len(payload)} bytes", reason=Reason.TOO_LARGE)
    return header, payload


def parse_header(kind: Any, data: bytes) -> Any:
    try:
        return kind.FromString(data)
    except DecodeError:
        name = kind.DESCRIPTOR.name
        raise invalid("frame", f"a {name}", f"{len(data)} bytes that cannot be parsed") from None


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """Return the varint at `at` and the position after it. The value is -1 if it is truncated or over five bytes."""
    value = 0
    for shift in range(0, 35, 7):
        if at >= len(data):
            return -1, at
        byte = data[at]
        at += 1
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value, at
    return -1, at


# --- The hello frame


def encode_hello(hello: Hello) -> bytes:
    return join_frame(pb.PushHeader(hello=_hello_to_proto(hello)).SerializeToString())


def decode_hello(data: bytes) -> Hello:
    """Parse the first frame of a stream. If it is invalid, raise a `Refusal` that names the field."""
    header, payload = parse_frame(data, pb.PushHeader, pb.PushFrame)
    if not header.HasField("hello"):
        raise invalid("hello", "a first frame with a hello", "a frame without one")
    if len(payload):
        raise invalid("payload", "none in a first frame", f"{len(payload)} bytes")
    return _hello_from_proto(header.hello)


def _hello_to_proto(hello: Hello) -> Any:
    return pb.PushHello(
        cluster=hello.cluster,
        group=hello.group,
        model=hello.model,
        generation=hello.generation,
        placement_epoch=hello.placement_epoch,
        view=hello.view,
        rank=hello.rank,
        lease_epoch=hello.lease_epoch,
        want_weights=hello.want_weights,
        initialization_epoch=hello.initialization_epoch,
        protocol=hello.protocol,
        weights_codec=int(hello.weights_codec),  # type: ignore[arg-type]
        lane=hello.lane,
        resumed_step=hello.resumed_step,
        want_sums=hello.want_sums,
        resends=hello.resends,
    )


def _hello_from_proto(message: Any) -> Hello:
    if message.protocol != PROTOCOL:
        raise invalid("hello.protocol", str(PROTOCOL), message.protocol)
    if len(message.cluster) != IDENTITY_BYTES:
        raise invalid("hello.cluster", f"{IDENTITY_BYTES} bytes", f"{len(message.cluster)} bytes")
    return Hello(
        cluster=message.cluster,
        group=message.group,
        model=bounded("hello.model", message.model),
        generation=message.generation,
        placement_epoch=bounded("hello.placement_epoch", message.placement_epoch),
        view=bounded("hello.view", message.view),
        rank=message.rank,
        lease_epoch=bounded("hello.lease_epoch", message.lease_epoch),
        want_weights=message.want_weights,
        initialization_epoch=bounded("hello.initialization_epoch", message.initialization_epoch),
        protocol=message.protocol,
        weights_codec=enum_value(Codec, "hello.weights_codec", message.weights_codec or Codec.FP32),
        lane=message.lane,
        resumed_step=message.resumed_step if message.HasField("resumed_step") else None,
        want_sums=message.want_sums,
        resends=message.resends,
    )


def bounded(field: str, value: int) -> int:
    if value >= STEP_MAX:
        raise invalid(field, f"less than {STEP_MAX}", value)
    return value
