"""Describes pushes and their responses block by block, as docs/protocol.md does."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields

from paramserver.numerics.norms import NO_NORM
from paramserver.numerics.types import Codec, GradientCodec
from paramserver.wire.frames import BlockFrame, Hello, PushKind, encode_hello
from paramserver.wire.runs import BlockReply, Contribution, Reply, Run, decode_run, encode_run


@dataclass(kw_only=True)
class PushFrame:
    """A run of one block, or a frame with only a `hello`. `Run` and `Contribution` describe the fields."""

    hello: Hello | None = None
    block: int = 0
    step: int = 0
    kind: PushKind = PushKind.GRADIENT
    codec: Codec | GradientCodec = Codec.FP32
    crc: int = 0
    payload: memoryview | bytes = b""
    absent: int = 0
    want_weights: bool = False
    plan: bytes = b""
    hold: bool = False
    partial: bool = False
    norm: float = NO_NORM
    view: int = 0
    base_version: int | None = None
    position: bytes = b""
    more: bool = False
    part: int = 0
    scalars: tuple[float, ...] = ()
    bundled: bool = False
    want_times: bool = False


@dataclass(kw_only=True)
class ReplyFrame(BlockFrame):
    """One block of a reply. `Reply` and `BlockReply` describe the fields."""

    norm: float
    absent: int
    digest: bytes
    identical: bool
    warnings: tuple[str, ...]
    divisor: int
    learning_rate: float | None


def encode_push(frame: PushFrame) -> bytes:
    return encode_run(as_run(frame)) if frame.hello is None else encode_hello(frame.hello)


def decode_push(data: bytes) -> PushFrame:
    """Decode a frame that is not the first of its stream."""
    run = decode_run(data)
    return PushFrame(**_fields(run, Run, "blocks"), **_fields(run.blocks[0], Contribution))


def _fields(value: object, kind: type, *omitted: str) -> dict:
    return {one.name: getattr(value, one.name) for one in fields(kind) if one.name not in omitted}


def as_run(*frames: PushFrame) -> Run:
    """Join the frames of consecutive blocks. The last frame has the run's position and `more`."""
    first, last = frames[0], frames[-1]
    blocks = [Contribution(one.kind, one.codec, one.crc, one.payload, one.absent, one.want_weights) for one in frames]
    return Run(
        block=first.block,
        step=first.step,
        blocks=blocks,
        plan=first.plan,
        hold=first.hold,
        partial=first.partial,
        norm=first.norm,
        view=first.view,
        base_version=first.base_version,
        position=last.position,
        more=last.more,
        part=first.part,
        scalars=first.scalars,
        bundled=first.bundled,
        want_times=first.want_times,
    )


def as_frames(reply: Reply, numbers: Sequence[int] = ()) -> list[ReplyFrame]:
    """Return one frame per block. `numbers` has the blocks of the shard, unless the reply has only one."""
    own = [reply.block] if len(reply.blocks) == 1 else numbers[numbers.index(reply.block) :]
    shared = _fields(reply, Reply, "block", "blocks", "runs", "bundles", "holds", "returns_sums", "header", "message")
    return [ReplyFrame(block=own[at], **shared, **_fields(block, BlockReply)) for at, block in enumerate(reply.blocks)]
