"""Checks a bundle: the frames of an asynchronous push that share one log entry (Y7 one-entry-per-push)."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import pairwise

from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.server.shard.machine.commands import encode
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.rank_values import KEYS_MAX, PutState
from paramserver.server.shard.machine.state import Shard
from paramserver.wire.frames import (
    BUNDLE_BLOCKS_MAX,
    BUNDLE_BYTES_MAX,
    BUNDLED_POSITION_BYTES_MAX,
    Hello,
    PushFrame,
)
from paramserver.wire.records import POSITION_KEY


def logged_bytes(info: ShardInfo, frame: PushFrame) -> int:
    """Return the most bytes that the frame's values take in the log, where a compressed gradient is expanded."""
    dense_bytes = 4 * info.layout.block_elements(frame.block) if frame.block in info.numbers else 0
    return max(len(frame.payload), dense_bytes)


def check_bundle(shard: Shard, frames: Sequence[PushFrame]) -> None:
    """Raise `Refusal` unless these frames, of which the last has just arrived, fit into one log entry."""
    info, last = shard.info, frames[-1]
    if any(one.step != following.step or one.block >= following.block for one, following in pairwise(frames)):
        raise invalid("bundled", "ascending blocks of one step", f"block {last.block} of step {last.step}")
    if last.earlier or (last.block not in info.numbers and len(last.payload) > info.create.spec.block_bytes):
        raise invalid("bundled", "rows that fit into one block", "more", reason=Reason.TOO_LARGE)
    if len(frames) > BUNDLE_BLOCKS_MAX or sum(logged_bytes(info, one) for one in frames) > BUNDLE_BYTES_MAX:
        limits = f"at most {BUNDLE_BLOCKS_MAX} blocks and {BUNDLE_BYTES_MAX} bytes"
        raise invalid("bundled", limits, "more", reason=Reason.TOO_LARGE)
    if last.position and (problem := position_problem(shard, last)):
        raise problem


def position_problem(shard: Shard, frame: PushFrame) -> Refusal | None:
    """Return the reason to reject the frame's position, or None."""
    if frame.bundled or shard.info.index_of(0) is None:
        return invalid("position", "the last frame of a bundle, in the group of block 0", f"block {frame.block}")
    if len(frame.position) > BUNDLED_POSITION_BYTES_MAX:
        limit = f"at most {BUNDLED_POSITION_BYTES_MAX} bytes"
        return invalid("position", limit, f"{len(frame.position)} bytes", reason=Reason.TOO_LARGE)
    if POSITION_KEY not in shard.values.tracked and len(shard.values.tracked) >= KEYS_MAX:
        return invalid("position", f"at most {KEYS_MAX} kinds of state", "one more", reason=Reason.TOO_LARGE)
    return None


def position_command(hello: Hello, step: int, value: bytes) -> bytes:
    """Return the command that stores the record of a push's position."""
    command = PutState(
        model=hello.model,
        generation=hello.generation,
        rank=hello.rank,
        lease_epoch=hello.lease_epoch,
        step=step,
        key=POSITION_KEY,
        value=value,
    )
    return bytes(encode(command))
