"""Encodes and decodes the frames of a push stream: a worker's runs, and the leader's replies to them.

A *run* has one rank's gradients for blocks that are consecutive in a group's shard. The part of the tables counts as
the shard's last block. The header describes the first block in its own fields, and lists the other blocks in `further`.
The blocks' payloads follow each other without padding. A run of one block is therefore the frame that docs/protocol.md
specifies. A reply has the same layout, and covers consecutive blocks of one run.

A data connection (`paramserver.net.lanes`) sends the header and the payloads as they are. On gRPC, they are joined into
one message (`frames.py`). Decoding copies no payload. It raises `Refusal` unless all enum values are known, all numbers
are in range, and no block's payload is larger than a block.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import compress
from operator import attrgetter
from typing import Any

from paramserver.common.errors import Reason, invalid
from paramserver.numerics import gradient_codecs
from paramserver.numerics.norms import NO_NORM, is_norm
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import (
    HEADER_BYTES_MAX,
    SCALARS_MAX,
    BlockStatus,
    PushKind,
    bounded,
    join_frame,
    mask_bytes,
    parse_frame,
    parse_header,
)
from paramserver.wire.protos import enum_value

RUN_BLOCKS_MAX = 64
RUN_BYTES_MAX = 4 << 20
"""The limits of a run. Each dense block counts with its size as float32, whatever its kind and codec."""
POSITION_BYTES_MAX = 16 << 10
"""The limit of `Run.position`."""
RUN_HEADER_BYTES_MAX = 60 << 10
"""The maximum size of a header on a data connection. It has room for a plan, a position and all further blocks."""

payload_of = attrgetter("payload")
"""Returns the payload of a `Contribution` or a `BlockReply`. Use it with `map`."""

_KINDS: dict[int, PushKind] = {**{kind.value: kind for kind in PushKind}, pb.PARTIAL: PushKind.GRADIENT}
_STATUSES = {status.value: status for status in BlockStatus}
_WEIGHT_CODECS = {0: Codec.FP32, **{codec.value: codec for codec in Codec}}
_PUSH_CODECS: dict[int, Codec | GradientCodec] = {**_WEIGHT_CODECS, **{codec.value: codec for codec in GradientCodec}}
_SMALL_BYTES = 64 << 10
"""A payload of this size is within the limit of every codec."""

# Most frames leave most fields empty, and setting a field costs much more than testing it.
_OF_RUN = ("plan", "hold", "view", "more", "position", "part", "want_times", "bundled")
_OF_REPLY = ("identical", "divisor", "runs", "bundles", "holds", "returns_sums")
_LISTS_OF_REPLY = ("clocks", "warnings", "scalars")
_of_run, _of_reply, _lists_of_reply = attrgetter(*_OF_RUN), attrgetter(*_OF_REPLY), attrgetter(*_LISTS_OF_REPLY)
_size_of = attrgetter("size")


# Frames are not modified once they are sent. The classes are not frozen only because that makes them slow to create.
@dataclass(slots=True)
class Contribution:
    """One rank's gradient for one block. `crc` is the CRC32C of `payload`."""

    kind: PushKind = PushKind.GRADIENT
    codec: Codec | GradientCodec = Codec.FP32
    crc: int = 0
    payload: memoryview | bytes = b""
    absent: int = 0
    """Bit n is set if the rank has no value for the block's n-th tensor."""
    want_weights: bool = False


@dataclass(slots=True, kw_only=True)
class Run:
    """One rank's contributions to consecutive blocks in one step. `block` is the number of the first block."""

    block: int = 0
    step: int = 0
    blocks: Sequence[Contribution]
    plan: bytes = b""
    """The optimizer's hyperparameters for this step, in encoded form."""
    hold: bool = False
    """Whether the leader must wait for the rank's RELEASE before it applies these blocks (S15 held-sums)."""
    partial: bool = False
    """Whether `absent` is sent with the kind PARTIAL, so that a server rejects it if it would ignore that mask."""
    norm: float = NO_NORM
    """In a RELEASE, the norm of the entire mean gradient. The rank computed the norm from the sums that it received.
    `view` identifies the assignment of ranks to workers under which those sums were computed. If `view` is 0, the norm
    is valid in any view.
    """
    view: int = 0
    base_version: int | None = None
    """In asynchronous training, the version of the first block that the gradient was computed from."""
    position: bytes = b""
    """In asynchronous training, the rank's record of its position. It is stored in the run's log entry."""
    more: bool = False
    """Whether the only block is a piece of table rows that continue in the next run. Only the last gets a reply."""
    part: int = 0
    """For initial values from a checkpoint, 0 selects the weights and n selects the optimizer's n-th array."""
    scalars: tuple[float, ...] = ()
    """The block's optimizer scalars, which are sent with part 0 of initial values from a checkpoint."""
    want_times: bool = False
    """Whether the leader sends TIMES before it acknowledges the step's last block."""
    bundled: bool = False
    """Only a frame to or from the previous release has this field (`previous_release.py`)."""


REWIND = Run(blocks=(Contribution(PushKind.REWIND),))


def release(block: int, step: int, view: int, norm: float) -> Run:
    """Return the frame that allows the leader to apply a held step. `block` is any block of its shard."""
    return Run(block=block, step=step, blocks=(Contribution(PushKind.RELEASE),), view=view, norm=norm)


@dataclass(slots=True)
class BlockReply:
    """One block's share of a reply. The payload has its weights, or in SUMMED its sum, if the rank wants them."""

    codec: Codec = Codec.FP32
    crc: int = 0
    """The CRC32C of `payload`. An acknowledgement without weights has that of the fp32 weights instead, or 0."""
    payload: memoryview | bytes = b""
    norm: float = NO_NORM
    """In SUMMED, the norm of this block's mean gradient. Otherwise that of the entire step. It may be SKIPPED."""
    absent: int = 0
    """In SUMMED with `Hello.want_sums`, bit n is set if no rank had a value for the block's n-th tensor."""
    digest: bytes = b""
    """With `Hello.want_sums`, the digest of the block's weights and optimizer state at the reply's version."""


@dataclass(slots=True, kw_only=True)
class Reply:
    """The leader's response about consecutive blocks, which begin with `block` and are all at `version` now.

    A status that concerns the entire stream has one empty block. Several streams may share a reply, which then caches
    its encodings.
    """

    status: BlockStatus
    block: int = 0
    step: int = 0
    version: int = 0
    blocks: Sequence[BlockReply] = (BlockReply(),)
    view: int = 0
    term: int = 0
    clocks: tuple[int, ...] = ()
    """In asynchronous training, the number of pushes from each rank that `version` includes."""
    identical: bool = False
    """In APPLIED, whether several ranks contributed and their gradients had the same checksums, except for buffers."""
    warnings: tuple[str, ...] = ()
    """Warnings about these blocks, for the worker to log."""
    divisor: int = 0
    """In SUMMED with `Hello.want_sums`, the number by which the sums are divided to get the mean gradient."""
    scalars: tuple[float, ...] = ()
    """In SUMMED for table rows, numbers that add up exactly to the squared norm of their mean gradient. See TIMES."""
    learning_rate: float | None = None
    """With `Hello.want_sums`, the learning rate that `set_learning_rate` assigned to the step."""
    runs: bool = False
    """In STREAM_OPEN, whether the leader accepts runs of more than one block."""
    bundles: bool = False
    holds: bool = False
    returns_sums: bool = False
    """Only a server or a worker of the previous release needs these three fields (`previous_release.py`)."""
    header: bytes = field(default=b"", init=False, repr=False, compare=False)
    message: bytes = field(default=b"", init=False, repr=False, compare=False)


# --- Runs


def run_header(run: Run) -> bytes:
    """Serialize all fields of the run except its payloads."""
    header: Any = pb.PushHeader(block=run.block, step=run.step, base_version=run.base_version)
    for at, block in enumerate(run.blocks):
        described = header.further.add(size=len(block.payload)) if at else header
        described.kind, described.codec, described.crc = block.kind, block.codec, block.crc
        described.want_weights = block.want_weights
        if block.absent:
            described.absent = mask_bytes(block.absent)
            if run.partial and block.kind is PushKind.GRADIENT:
                described.kind = pb.PARTIAL
    for name in compress(_OF_RUN, _of_run(run)):
        setattr(header, name, getattr(run, name))
    if run.scalars:
        header.scalars.extend(run.scalars)
    if run.norm != NO_NORM:
        header.norm = run.norm
    return header.SerializeToString()


def encode_run(run: Run) -> bytes:
    return join_frame(run_header(run), *map(payload_of, run.blocks))


def decode_run(data: bytes) -> Run:
    """Parse a gRPC message. If it is invalid or too large, raise a `Refusal` that names the field."""
    header, payload = parse_frame(data, pb.PushHeader, pb.PushFrame, RUN_BYTES_MAX)
    return _with_payloads(*_run(header, len(payload)), payload)


def parse_run(header: bytes, payload_bytes: int) -> tuple[Run, list[int]]:
    """Return a run without its payloads, and the size of each. May raise `Refusal`."""
    return _run(parse_header(pb.PushHeader, header), payload_bytes)


def _run(header: Any, payload_bytes: int) -> tuple[Run, list[int]]:
    if header.HasField("hello"):
        raise invalid("hello", "one hello, in the first frame", "another one")
    if len(header.plan) + len(header.absent) > HEADER_BYTES_MAX:
        raise invalid("plan", f"at most {HEADER_BYTES_MAX} bytes", f"{len(header.plan) + len(header.absent)} bytes")
    if (scalars := header.scalars) and (len(scalars) > SCALARS_MAX or not all(map(math.isfinite, scalars))):
        raise invalid("scalars", f"at most {SCALARS_MAX} finite numbers", list(scalars[: SCALARS_MAX + 1]))
    blocks, sizes = [], []
    for described, size in _blocks_in(header, payload_bytes):
        kind = _KINDS.get(described.kind) or enum_value(PushKind, "kind", described.kind)
        codec = _PUSH_CODECS.get(described.codec) or gradient_codecs.known(described.codec)
        if size > _SMALL_BYTES:
            gradient_codecs.check_bound(codec, size)
        absent = int.from_bytes(described.absent, "little")
        blocks.append(Contribution(kind, codec, described.crc, b"", absent, described.want_weights))
        sizes.append(size)
    run = Run(
        block=header.block,
        step=bounded("step", header.step),
        blocks=blocks,
        plan=header.plan,
        hold=header.hold,
        norm=_checked_norm(header.norm) if header.HasField("norm") else NO_NORM,
        view=header.view,
        base_version=header.base_version if header.HasField("base_version") else None,
        position=header.position,
        more=header.more,
        part=header.part,
        scalars=tuple(scalars) if scalars else (),
        want_times=header.want_times,
        bundled=header.bundled,
    )
    return run, sizes


def _checked_norm(norm: float) -> float:
    if not is_norm(norm):
        raise invalid("norm", "a finite number >= 0, or -1", norm)
    return norm


def _blocks_in(header: Any, payload_bytes: int) -> list[tuple[Any, int]]:
    """Return the message that describes each block of a frame, and the size of the block's payload."""
    if not (further := header.further):
        return [(header, payload_bytes)]
    if len(further) >= RUN_BLOCKS_MAX:
        raise invalid("further", f"a run of at most {RUN_BLOCKS_MAX} blocks", 1 + len(further), reason=Reason.TOO_LARGE)
    sizes = list(map(_size_of, further))
    if sum(sizes) > payload_bytes:
        raise invalid("payload", f"at least {sum(sizes)} bytes for the further blocks", f"{payload_bytes} bytes")
    return [(header, payload_bytes - sum(sizes)), *zip(further, sizes, strict=True)]


# --- Replies


def reply_header(reply: Reply) -> bytes:
    """Serialize all fields of the reply except its payloads."""
    if reply.header:
        return reply.header
    header: Any = pb.BlockHeader(
        block=reply.block,
        step=reply.step,
        version=reply.version,
        status=reply.status,  # type: ignore[arg-type]
        view=reply.view,
        term=reply.term,
        learning_rate=reply.learning_rate,
    )
    for at, block in enumerate(reply.blocks):
        described = header.further.add(size=len(block.payload)) if at else header
        described.codec, described.crc = block.codec, block.crc
        if block.norm != NO_NORM:
            described.norm = block.norm
        if block.absent:
            described.absent = mask_bytes(block.absent)
        if block.digest:
            described.digest = block.digest
    for name in compress(_OF_REPLY, _of_reply(reply)):
        setattr(header, name, getattr(reply, name))
    for name in compress(_LISTS_OF_REPLY, _lists_of_reply(reply)):
        getattr(header, name).extend(getattr(reply, name))
    reply.header = header.SerializeToString()
    return reply.header


def encode_reply(reply: Reply) -> bytes:
    if not reply.message:
        reply.message = join_frame(reply_header(reply), *map(payload_of, reply.blocks))
    return reply.message


def decode_reply(data: bytes) -> Reply:
    """Parse a gRPC message. If it is invalid or too large, raise a `Refusal` that names the field."""
    header, payload = parse_frame(data, pb.BlockHeader, pb.BlockFrame, RUN_BYTES_MAX)
    return _with_payloads(*_reply(header, len(payload)), payload)


def join_reply(header: bytes, payload: memoryview) -> Reply:
    """Build a reply from a header and a payload that were received separately. May raise `Refusal`."""
    return _with_payloads(*_reply(parse_header(pb.BlockHeader, header), len(payload)), payload)


def parse_reply(header: bytes, payload_bytes: int) -> tuple[Reply, list[int]]:
    """Return a reply without its payloads, and the size of each. May raise `Refusal`."""
    return _reply(parse_header(pb.BlockHeader, header), payload_bytes)


def _reply(header: Any, payload_bytes: int) -> tuple[Reply, list[int]]:
    blocks, sizes = [], []
    for described, size in _blocks_in(header, payload_bytes):
        codec = _WEIGHT_CODECS.get(described.codec) or enum_value(Codec, "codec", described.codec)
        if size > _SMALL_BYTES:
            gradient_codecs.check_bound(codec, size)
        norm = _checked_norm(described.norm) if described.HasField("norm") else NO_NORM
        absent = int.from_bytes(described.absent, "little")
        blocks.append(BlockReply(codec, described.crc, b"", norm, absent, described.digest))
        sizes.append(size)
    reply = Reply(
        status=_STATUSES.get(header.status) or enum_value(BlockStatus, "status", header.status),
        block=header.block,
        step=header.step,
        version=bounded("version", header.version),
        blocks=blocks,
        view=header.view,
        term=header.term,
        clocks=tuple(header.clocks[:]),
        identical=header.identical,
        warnings=tuple(header.warnings[:]),
        divisor=header.divisor,
        scalars=tuple(header.scalars[:]),
        learning_rate=header.learning_rate if header.HasField("learning_rate") else None,
        runs=header.runs,
        bundles=header.bundles,
        holds=header.holds,
        returns_sums=header.returns_sums,
    )
    return reply, sizes


def _with_payloads[Frame: (Run, Reply)](frame: Frame, sizes: Sequence[int], payload: memoryview) -> Frame:
    start = 0
    for at, size in enumerate(sizes):
        frame.blocks[at].payload = payload[start : start + size]
        start += size
    return frame
