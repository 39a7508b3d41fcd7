"""Encodes and decodes the frames that carry gradients and weights.

A worker sends a `PushFrame` for each block, which is a fixed-size slice of the model. A server responds to pushes and
pulls with `BlockFrame`s. In the .proto file, both have a header in field 1 and a payload in field 15.

This module handles those two fields itself to avoid copies. Encoding copies the payload once, and decoding returns a
view of the received message. Any other valid protobuf encoding falls back to the generated parser. A data connection
(`paramserver.net.lanes`) sends the header and the payload separately, so it avoids the remaining copy.

Decoding raises `Refusal` unless all enum values are known, all numbers are in range, and the payload is no larger than
a block.
"""

from __future__ import annotations

import math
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
from paramserver.numerics.norms import NO_NORM, is_norm
from paramserver.numerics.types import BLOCK_BYTES_MAX, RANKS_MAX, GradientCodec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import enum_value
from paramserver.wire.varint import varint

PROTOCOL = 1
"""The protocol version that is sent in `PushHello.protocol`."""
PAYLOAD_BYTES_MAX = BLOCK_BYTES_MAX
HEADER_BYTES_MAX = 32_768
"""The maximum size of a header. It has room for the hyperparameters of the maximum number of parameter groups."""
NEXT_WEIGHTS_PART = 255
"""A special value of `PushFrame.part`, for loading a checkpoint that was taken in the middle of a step.

Some blocks in such a checkpoint had already applied the step. For each of those blocks, this part holds the weights
after the step. It is sent after the block's other parts.
"""
SCALARS_MAX = 2 * BLOCK_TENSORS_MAX + RANKS_MAX
"""The most scalars that a block stores alongside its arrays. With parameter groups, it stores a norm and a count per
tensor, and without them up to two scalars per tensor. In asynchronous training, it also stores a clock per rank.
"""
BUNDLE_BLOCKS_MAX = 16
BUNDLE_BYTES_MAX = 3 << 20
BUNDLED_POSITION_BYTES_MAX = 16 << 10
"""The limits of a bundle: the blocks of an asynchronous push that share one log entry with the push's position."""
IDENTITY_BYTES = 16
"""The length of a cluster id."""

_HEADER_TAG = 0x0A  # field 1, length-delimited
_PAYLOAD_TAG = 0x7A  # field 15, length-delimited
_STEP_TAG = b"\x10"  # field 2 of BlockHeader, a varint
_EMPTY = memoryview(b"")
_SINGLE = (
    *("view", "term", "age_ms", "holds", "identical", "records", "returns_sums", "divisor", "digest", "edits"),
    "bundles",
)
_REPEATED = ("clocks", "warnings", "scalars")
_single_fields, _repeated_fields = attrgetter(*_SINGLE), attrgetter(*_REPEATED)
_OF_PUSH = ("want_weights", "part", "plan", "hold", "view", "more", "bundled", "position")
_fields_of_push = attrgetter(*_OF_PUSH)


class PushKind(IntEnum):
    GRADIENT = 1
    SKIP = 2
    """Skips the entire step. The version increases by one, and nothing else changes."""
    EMPTY = 3
    """Contributes zeros to the sum without sending them."""
    INITIAL = 4
    RELEASE = 5
    """Allows the leader to apply this step. If the ranks set `PushFrame.hold`, the leader keeps the step's sums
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


# A frame is never modified. The two classes are not frozen only because that makes them five times slower to create.
@dataclass(slots=True, kw_only=True)
class PushFrame:
    """One rank's contribution to a block in a step, or a frame with only a `hello`. `crc` covers `payload`."""

    block: int = 0
    step: int = 0
    kind: PushKind = PushKind.GRADIENT
    codec: Codec | GradientCodec = Codec.FP32
    crc: int = 0
    want_weights: bool = False
    part: int = 0
    """In an INITIAL frame from a checkpoint, 0 selects the weights and n selects the optimizer's n-th array."""
    scalars: tuple[float, ...] = ()
    """The block's optimizer scalars, sent with part 0 of an INITIAL frame from a checkpoint."""
    payload: memoryview | bytes = b""
    hello: Hello | None = None
    plan: bytes = b""
    """The optimizer's hyperparameters for this step, in encoded form."""
    absent: int = 0
    """Bit n is set if the rank has no value for the block's n-th tensor."""
    partial: bool = False
    """Whether this GRADIENT is sent with the kind PARTIAL, so that a server rejects it if it would ignore `absent`."""
    hold: bool = False
    norm: float = NO_NORM
    """In a RELEASE frame, the norm of the entire mean gradient. The rank computed the norm from the sums that it
    received. `view` identifies the assignment of ranks to workers under which those sums were computed. If `view` is 0,
    the norm is valid in any view.
    """
    view: int = 0
    base_version: int | None = None
    """In asynchronous training, the version of the block that the gradient was computed from."""
    more: bool = False
    """Whether the table rows in the payload continue in the next frame. Only the last frame gets a response."""
    earlier: tuple[PushFrame, ...] = ()
    """The preceding frames with `more` set, which this frame completes. Only the leader fills this in."""
    bundled: bool = False
    """Whether the next frame's block belongs in the same log entry (Y7 one-entry-per-push)."""
    position: bytes = b""
    """In the last frame of a bundle, the value of the rank's record of its position."""


@dataclass(slots=True, kw_only=True)
class BlockFrame:
    """A server's response about one block and step. The block is now at `version`.

    If the frame carries weights, they are exactly that version. A frame that is sent to several streams is encoded once
    and caches the bytes in `encoded`.
    """

    block: int
    step: int
    version: int
    status: BlockStatus
    codec: Codec = Codec.FP32
    crc: int = 0
    """The CRC32C of `payload`. An acknowledgement without weights carries the CRC32C of the block's fp32 weights
    instead. Servers of older releases send 0 in that case.
    """
    view: int = 0
    term: int = 0
    age_ms: int = 0
    """In a linearizable or bounded pull, an upper limit on staleness. The weights include every update that was
    acknowledged at least `age_ms` before the server read them.
    """
    scalars: tuple[float, ...] = ()
    """In a pull of a pinned (checkpoint) version, the block's optimizer scalars. In a SUMMED frame for the rows of an
    embedding table, these are instead partial sums that add up exactly to the squared norm of the mean gradient.
    """
    payload: memoryview | bytes = b""
    norm: float = NO_NORM
    """The norm of the mean gradient of the step that produced `version`, or SKIPPED."""
    holds: bool = False
    """In STREAM_OPEN, whether the leader can hold sums until the ranks send RELEASE."""
    records: bool = False
    """In a pull of a pinned version, whether the group stores per-rank state from `track()` for the model."""
    identical: bool = False
    """In APPLIED, whether several ranks contributed and all their gradients had the same checksum."""
    clocks: tuple[int, ...] = ()
    """In asynchronous training, the number of pushes from each rank that `version` includes."""
    warnings: tuple[str, ...] = ()
    """Warnings about this group's tables, for the worker to log."""
    bundles: bool = False
    """In responses to a push stream, whether the leader accepts `PushFrame.bundled` and `PushFrame.position`."""
    returns_sums: bool = False
    """In STREAM_OPEN, whether the leader supports `Hello.want_sums`.

    The fields below apply only to streams whose hello frame sets `want_sums`.
    """
    divisor: int = 0
    """In SUMMED, the number by which the sum is divided to get the mean gradient."""
    absent: int = 0
    """In SUMMED, bit n is set if no rank had a value for the block's n-th tensor."""
    digest: bytes = b""
    """In APPLIED and DUPLICATE, the digest of the block's weights and optimizer state at `version`."""
    learning_rate: float | None = None
    """In APPLIED, the learning rate that `set_learning_rate` assigned to the step."""
    edits: int = 0
    """In a lookup, the number of writes and deletions that the rows may include. `step` is then the highest version
    whose updates they may include, which can exceed `version` in asynchronous training.
    """
    encoded: bytes = field(default=b"", init=False, repr=False, compare=False)


def encode_push(frame: PushFrame) -> bytes:
    return join_frame(push_header(frame), frame.payload)


def push_header(frame: PushFrame) -> bytes:
    """Serialize all fields of the frame except its payload."""
    if frame.hello is not None:
        return pb.PushHeader(hello=_hello_to_proto(frame.hello)).SerializeToString()
    header = pb.PushHeader(
        block=frame.block,
        step=frame.step,
        kind=pb.PARTIAL if frame.partial else int(frame.kind),  # type: ignore[arg-type]
        codec=int(frame.codec),  # type: ignore[arg-type]
        crc=frame.crc,
        base_version=frame.base_version,
    )
    # Most frames leave most fields empty, and setting a field costs much more than testing it.
    for name in compress(_OF_PUSH, _fields_of_push(frame)):
        setattr(header, name, getattr(frame, name))
    if frame.scalars:
        header.scalars.extend(frame.scalars)
    if frame.absent:
        header.absent = mask_bytes(frame.absent)
    if frame.norm != NO_NORM:
        header.norm = frame.norm
    return header.SerializeToString()


def decode_push(data: bytes) -> PushFrame:
    """Parse a push frame. If it is invalid or too large, raise a `Refusal` that names the field."""
    return _push(*parse_frame(data, pb.PushHeader, pb.PushFrame))


def join_push(header: bytes, payload: memoryview) -> PushFrame:
    """Build a push frame from a header and a payload that were received separately. May raise `Refusal`."""
    return _push(parse_header(pb.PushHeader, header), payload)


def _push(header: Any, payload: memoryview) -> PushFrame:
    if header.HasField("hello"):
        if len(payload):
            raise invalid("payload", "none in a first frame", f"{len(payload)} bytes")
        return PushFrame(hello=_hello_from_proto(header.hello))
    codec = gradient_codecs.known(header.codec or Codec.FP32)
    gradient_codecs.check_bound(codec, len(payload))
    if len(header.scalars) > SCALARS_MAX or not all(map(math.isfinite, header.scalars)):
        raise invalid("scalars", f"at most {SCALARS_MAX} finite numbers", list(header.scalars[: SCALARS_MAX + 1]))
    if len(header.plan) + len(header.absent) > HEADER_BYTES_MAX:
        raise invalid("plan", f"at most {HEADER_BYTES_MAX} bytes", f"{len(header.plan) + len(header.absent)} bytes")
    partial = header.kind == pb.PARTIAL
    return PushFrame(
        block=header.block,
        step=bounded("step", header.step),
        kind=PushKind.GRADIENT if partial else enum_value(PushKind, "kind", header.kind),
        partial=partial,
        codec=codec,
        crc=header.crc,
        want_weights=header.want_weights,
        part=header.part,
        scalars=tuple(header.scalars),
        plan=header.plan,
        absent=int.from_bytes(header.absent, "little"),
        hold=header.hold,
        norm=norm_in(header),
        view=header.view,
        base_version=header.base_version if header.HasField("base_version") else None,
        more=header.more,
        bundled=header.bundled,
        position=header.position,
        payload=payload,
    )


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
    if frame.norm != NO_NORM:
        header.norm = frame.norm
    if frame.learning_rate is not None:
        header.learning_rate = frame.learning_rate
    if frame.absent:
        header.absent = mask_bytes(frame.absent)
    # Most frames leave most fields empty, and setting a field costs much more than testing it.
    for name in compress(_SINGLE, _single_fields(frame)):
        setattr(header, name, getattr(frame, name))
    for name in compress(_REPEATED, _repeated_fields(frame)):
        getattr(header, name).extend(getattr(frame, name))
    return header.SerializeToString()


def with_step(header: bytes, step: int) -> bytes:
    """Set the step in the result of `block_header`. In protobuf, the last value of a field counts."""
    return header + _STEP_TAG + varint(step)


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
        norm=norm_in(header),
        holds=header.holds,
        identical=header.identical,
        clocks=tuple(header.clocks),
        records=header.records,
        warnings=tuple(header.warnings),
        bundles=header.bundles,
        returns_sums=header.returns_sums,
        divisor=header.divisor,
        absent=int.from_bytes(header.absent, "little"),
        digest=header.digest,
        edits=header.edits,
        learning_rate=header.learning_rate if header.HasField("learning_rate") else None,
        scalars=tuple(header.scalars),
        payload=payload,
    )


def mask_bytes(mask: int) -> bytes:
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def norm_in(header: Any) -> float:
    norm: float = header.norm if header.HasField("norm") else NO_NORM
    if not is_norm(norm):
        raise invalid("norm", "a finite number >= 0, or -1", norm)
    return norm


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
