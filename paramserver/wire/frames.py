"""The frames of the hot path, written and read by hand.

`PushFrame` and `BlockFrame` are {header = 1; payload = 15} in the .proto, payload last. Serializing costs one copy of
the payload, parsing none: the payload is a view of the received message. Any other legal encoding of the same message
goes through the generated parser. Invariants: what `decode_*` returns is in range in every field (enums known, numbers
below their bound, payload no larger than a block); everything else is a `Refusal`. Must not know: gRPC, models.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from google.protobuf.message import DecodeError

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.model.spec import BLOCK_TENSORS_MAX, STEP_MAX
from paramserver.numerics import gradient_codecs
from paramserver.numerics.codecs import Codec, check_bound
from paramserver.numerics.norms import NO_NORM, is_norm
from paramserver.numerics.types import BLOCK_BYTES_MAX, RANKS_MAX, GradientCodec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import enum_value

PROTOCOL = 1
"""`PushHello.protocol`."""
PAYLOAD_BYTES_MAX = BLOCK_BYTES_MAX
HEADER_BYTES_MAX = 32_768
"""Leaves room for the hyperparameters of the largest number of parameter groups."""
MESSAGE_BYTES_MAX = PAYLOAD_BYTES_MAX + HEADER_BYTES_MAX + 16
"""Bound for gRPC's receive limit on the hot path."""
NEXT_WEIGHTS_PART = 255
"""The `part` of a checkpoint that holds a block's weights after an unfinished step. It is sent last."""
SCALARS_MAX = 1 + BLOCK_TENSORS_MAX + RANKS_MAX
"""Numbers that a block keeps alongside its arrays. With parameter groups: a norm, and a count per tensor. In
asynchronous training also a clock per rank."""
IDENTITY_BYTES = 16
"""Of a cluster id."""

_HEADER_TAG = 0x0A  # field 1, length-delimited
_PAYLOAD_TAG = 0x7A  # field 15, length-delimited
_EMPTY = memoryview(b"")


class PushKind(IntEnum):
    GRADIENT = 1
    SKIP = 2
    """Makes the whole step a skip: version + 1, nothing else changes."""
    EMPTY = 3
    """Zeros in the sum, without sending them."""
    INITIAL = 4
    RELEASE = 5
    """No contribution: the rank allows the held sums of the step to be applied (S15 held-sums)."""
    REWIND = 6
    """No contribution: the response to RESEND. The frames after it begin at the lowest unacknowledged block."""


class BlockStatus(IntEnum):
    APPLIED = 1
    DUPLICATE = 2
    STREAM_OPEN = 3
    VALUE = 4
    STORED = 5
    NOT_NEWER = 6
    """A pull asked for newer ones only; `version` is what there is."""
    WAIT = 7
    """No block: a patient pull lets others go first."""
    SUMMED = 8
    """The block's sum is complete; `norm` is that of its mean. A rank that wants sums gets it as the payload. The final
    answer follows later."""
    RELEASED = 9
    """The answer to RELEASE."""
    RESEND = 10
    """A new view dropped frames of this stream. The leader ignores further ones until it receives REWIND."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """First frame of a PushPull or Initialize stream: who pushes what under which view, lease and placement."""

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
    """Of the weights that come back on this stream."""
    lane: int = 0
    """The newest lane that the client speaks (`wire.lanes`); 0: none."""
    resumed_step: int | None = None
    """The step at which a restarted rank resumed. It makes no `gather` call that precedes that step."""
    want_sums: bool = False
    """The rank updates its own copy of the model, so it needs each sum and the digest of each new version."""
    resends: bool = False
    """The rank responds to RESEND, so its stream can stay open for as long as its lease is unchanged."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PushFrame:
    """One contribution to (block, step), or a stream's `hello` and nothing else. `crc` is the CRC32C of `payload`."""

    block: int = 0
    step: int = 0
    kind: PushKind = PushKind.GRADIENT
    codec: Codec | GradientCodec = Codec.FP32
    crc: int = 0
    want_weights: bool = False
    part: int = 0
    """INITIAL, of a model that is loaded: n for the optimizer's n-th array in place of the weights."""
    scalars: tuple[float, ...] = ()
    """With part 0 of such a one: the optimizer's numbers of the block."""
    payload: memoryview | bytes = b""
    hello: Hello | None = None
    plan: bytes = b""
    """The encoded `wire.plan.Plan` of the step."""
    absent: int = 0
    """Bit n: the rank has no value for the block's n-th tensor."""
    hold: bool = False
    norm: float = NO_NORM
    """RELEASE: the norm of the whole mean gradient, computed from the sums of `view`; view 0: from any."""
    view: int = 0
    base_version: int | None = None
    """In asynchronous training: the version of the block that the gradient was computed from."""
    more: bool = False
    """Rows of tables: the payload continues in the next frame, and only the last frame is answered."""
    earlier: tuple[PushFrame, ...] = ()
    """At the leader: the frames with `more` that this one completes."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockFrame:
    """What became of (block, step): the block is at `version` now; `payload`, if any, holds exactly that version. One
    that several streams are told is encoded once, and keeps its bytes as long as one of them has it to write."""

    block: int
    step: int
    version: int
    status: BlockStatus
    codec: Codec = Codec.FP32
    crc: int = 0
    """Of `payload`. In an acknowledgement without weights: of the block's fp32 weights, or 0 from an older server."""
    view: int = 0
    term: int = 0
    age_ms: int = 0
    """Of a consistent pull: it held everything acknowledged so long before it was read, or later."""
    scalars: tuple[float, ...] = ()
    """Of a pull of a pinned version: the optimizer's numbers of the block. SUMMED, for rows of tables: numbers whose
    exact sum is the squared norm."""
    payload: memoryview | bytes = b""
    norm: float = NO_NORM
    """Of the mean gradient of the step that made `version`, or SKIPPED."""
    holds: bool = False
    """STREAM_OPEN: the leader can hold sums."""
    records: bool = False
    """Of a pull of a pinned version: the group keeps tracked state of the model."""
    identical: bool = False
    """APPLIED: several ranks contributed, all with the same checksum."""
    clocks: tuple[int, ...] = ()
    """In asynchronous training: by rank, the pushes that `version` contains."""
    warnings: tuple[str, ...] = ()
    """What the worker should log about the tables of this group."""
    returns_sums: bool = False
    """STREAM_OPEN: the leader supports `Hello.want_sums`. The fields below are for streams that set it."""
    divisor: int = 0
    """SUMMED: the mean gradient is the sum divided by this."""
    absent: int = 0
    """SUMMED: bit n is set if no rank had a value for the block's n-th tensor."""
    digest: bytes = b""
    """APPLIED, DUPLICATE: of the block's weights and optimizer state at `version`."""
    learning_rate: float | None = None
    """APPLIED: the rate that `set_learning_rate` gave the step."""
    encoded: bytes = field(default=b"", init=False, repr=False, compare=False)


def encode_push(frame: PushFrame) -> bytes:
    return join_frame(push_header(frame), frame.payload)


def push_header(frame: PushFrame) -> bytes:
    """Everything of the frame but its payload."""
    if frame.hello is not None:
        return pb.PushHeader(hello=_hello_to_proto(frame.hello)).SerializeToString()
    return pb.PushHeader(
        block=frame.block,
        step=frame.step,
        kind=int(frame.kind),  # type: ignore[arg-type]
        codec=int(frame.codec),  # type: ignore[arg-type]
        crc=frame.crc,
        want_weights=frame.want_weights,
        part=frame.part,
        scalars=frame.scalars,
        plan=frame.plan,
        absent=mask_bytes(frame.absent),
        hold=frame.hold,
        norm=None if frame.norm == NO_NORM else frame.norm,
        view=frame.view,
        base_version=frame.base_version,
        more=frame.more,
    ).SerializeToString()


def decode_push(data: bytes) -> PushFrame:
    """Raises `Refusal` (INVALID_ARGUMENT, RESOURCE_EXHAUSTED) that names the field."""
    return _push(*_split(data, pb.PushHeader, pb.PushFrame))


def join_push(header: bytes, payload: memoryview) -> PushFrame:
    """The frame of `push_header` and its payload, where the two came apart. Raises `Refusal`."""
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
    return PushFrame(
        block=header.block,
        step=_bounded("step", header.step),
        kind=enum_value(PushKind, "kind", header.kind),
        codec=codec,
        crc=header.crc,
        want_weights=header.want_weights,
        part=header.part,
        scalars=tuple(header.scalars),
        plan=header.plan,
        absent=int.from_bytes(header.absent, "little"),
        hold=header.hold,
        norm=_norm(header),
        view=header.view,
        base_version=header.base_version if header.HasField("base_version") else None,
        more=header.more,
        payload=payload,
    )


def encode_block(frame: BlockFrame) -> bytes:
    if frame.encoded:
        return frame.encoded
    data = join_frame(block_header(frame), frame.payload)
    object.__setattr__(frame, "encoded", data)  # a memory of what follows from the rest: the frame is what it was
    return data


def block_header(frame: BlockFrame) -> bytes:
    """Everything of the frame but its payload."""
    return pb.BlockHeader(
        block=frame.block,
        step=frame.step,
        version=frame.version,
        status=int(frame.status),  # type: ignore[arg-type]
        codec=int(frame.codec),  # type: ignore[arg-type]
        crc=frame.crc,
        view=frame.view,
        term=frame.term,
        age_ms=frame.age_ms,
        norm=None if frame.norm == NO_NORM else frame.norm,
        holds=frame.holds,
        identical=frame.identical,
        clocks=frame.clocks,
        records=frame.records,
        warnings=frame.warnings,
        scalars=frame.scalars,
        returns_sums=frame.returns_sums,
        divisor=frame.divisor,
        absent=mask_bytes(frame.absent),
        digest=frame.digest,
        learning_rate=frame.learning_rate,
    ).SerializeToString()


def decode_block(data: bytes) -> BlockFrame:
    """Raises `Refusal` (INVALID_ARGUMENT, RESOURCE_EXHAUSTED) that names the field."""
    return _block(*_split(data, pb.BlockHeader, pb.BlockFrame))


def join_block(header: bytes, payload: memoryview) -> BlockFrame:
    """The frame of `block_header` and its payload, where the two came apart. Raises `Refusal`."""
    return _block(parse_header(pb.BlockHeader, header), payload)


def _block(header: Any, payload: memoryview) -> BlockFrame:
    codec = enum_value(Codec, "codec", header.codec or Codec.FP32)
    check_bound(codec, len(payload))
    return BlockFrame(
        block=header.block,
        step=_bounded("step", header.step),
        version=_bounded("version", header.version),
        status=enum_value(BlockStatus, "status", header.status),
        codec=codec,
        crc=header.crc,
        view=_bounded("view", header.view),
        term=header.term,
        age_ms=_bounded("age_ms", header.age_ms),
        norm=_norm(header),
        holds=header.holds,
        identical=header.identical,
        clocks=tuple(header.clocks),
        records=header.records,
        warnings=tuple(header.warnings),
        returns_sums=header.returns_sums,
        divisor=header.divisor,
        absent=int.from_bytes(header.absent, "little"),
        digest=header.digest,
        learning_rate=header.learning_rate if header.HasField("learning_rate") else None,
        scalars=tuple(header.scalars),
        payload=payload,
    )


def mask_bytes(mask: int) -> bytes:
    return mask.to_bytes((mask.bit_length() + 7) // 8, "little")


def _norm(header: Any) -> float:
    norm: float = header.norm if header.HasField("norm") else NO_NORM
    if not is_norm(norm):
        raise invalid("norm", "a finite number >= 0, or -1", norm)
    return norm


# --- the two fields by hand -----------------------------------------------------------------------------------------


def join_frame(header: bytes, payload: bytes | memoryview) -> bytes:
    """{header = 1; payload = 15} as one message; copies the payload once. An empty payload is left out, as protobuf
    does."""
    prefix = b"\x0a" + _varint(len(header)) + header
    if not len(payload):
        return prefix
    return b"".join((prefix, b"\x7a", _varint(len(payload)), payload))


def split_frame(data: bytes) -> tuple[memoryview, memoryview] | None:
    """(header, payload) as views if `data` has exactly the shape that `join_frame` writes, else None."""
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


def _split(data: bytes, header_kind: Any, frame_kind: Any) -> tuple[Any, memoryview]:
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
            f"frame: expected a {frame_kind.DESCRIPTOR.name} message, received {len(data)} bytes that are none",
            field="frame",
            expected=frame_kind.DESCRIPTOR.name,
            received=f"{len(data)} bytes",
        ) from None
    if len(payload) > PAYLOAD_BYTES_MAX:
        raise invalid("payload", f"at most {PAYLOAD_BYTES_MAX} bytes", f"{len(payload)} bytes", reason=Reason.TOO_LARGE)
    return header, payload


def parse_header(kind: Any, data: bytes) -> Any:
    try:
        return kind.FromString(data)
    except DecodeError:
        name = kind.DESCRIPTOR.name
        raise invalid("frame", f"a {name}", f"{len(data)} bytes that are none") from None


def _varint(value: int) -> bytes:
    out = bytearray()
    while value > 0x7F:
        out.append(value & 0x7F | 0x80)
        value >>= 7
    out.append(value)
    return bytes(out)


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    """(value, next position); value -1 when there is none of at most five bytes."""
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


# --- hello ----------------------------------------------------------------------------------------------------------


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
        model=_bounded("hello.model", message.model),
        generation=message.generation,
        placement_epoch=_bounded("hello.placement_epoch", message.placement_epoch),
        view=_bounded("hello.view", message.view),
        rank=message.rank,
        lease_epoch=_bounded("hello.lease_epoch", message.lease_epoch),
        want_weights=message.want_weights,
        initialization_epoch=_bounded("hello.initialization_epoch", message.initialization_epoch),
        protocol=message.protocol,
        weights_codec=enum_value(Codec, "hello.weights_codec", message.weights_codec or Codec.FP32),
        lane=message.lane,
        resumed_step=message.resumed_step if message.HasField("resumed_step") else None,
        want_sums=message.want_sums,
        resends=message.resends,
    )


def _bounded(field: str, value: int) -> int:
    if value >= STEP_MAX:
        raise invalid(field, f"less than {STEP_MAX}", value)
    return value
