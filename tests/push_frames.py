"""Describes pushes and their responses block by block, as docs/protocol.md does."""

from __future__ import annotations

from collections.abc import Sequence

from paramserver.wire.frames import BlockFrame, PushFrame
from paramserver.wire.runs import Contribution, Reply, Run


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
    )


def as_frames(reply: Reply, numbers: Sequence[int] = ()) -> list[BlockFrame]:
    """Return one frame per block. `numbers` has the blocks of the shard, unless the reply has only one."""
    own = [reply.block] if len(reply.blocks) == 1 else numbers[numbers.index(reply.block) :]
    shared = ("step", "version", "status", "view", "term", "clocks", "identical", "warnings", "divisor", "scalars")
    fields = {name: getattr(reply, name) for name in (*shared, "learning_rate", "holds", "returns_sums", "bundles")}
    of_block = ("codec", "crc", "payload", "norm", "absent", "digest")
    return [
        BlockFrame(block=own[at], **fields, **{name: getattr(block, name) for name in of_block})
        for at, block in enumerate(reply.blocks)
    ]
