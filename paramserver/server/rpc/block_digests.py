"""Computes the digests that a status lists, for the blocks whose current version was not hashed."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable
from functools import partial

from paramserver.consensus.runtime.interface import APPLY_THREAD
from paramserver.server.calls.futures import result_of
from paramserver.server.shard.leader.leader import ShardLeader
from paramserver.server.shard.machine.state import BlockVersion, Shard
from paramserver.v1 import paramserver_pb2 as pb

WAIT_S = 1.0
"""A node must not seem unreachable while its apply thread is busy, for example with loading a snapshot."""
BLOCKS_PER_JOB = 32


async def add_missing_digests(status: pb.NodeStatus, leaders: Iterable[ShardLeader]) -> None:
    """Complete the listed blocks, whose versions may advance meanwhile. After `WAIT_S`, the rest stay without one."""
    by_group = {leader.group: leader for leader in leaders}
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(WAIT_S):
            await asyncio.gather(
                *(_complete(one, by_group[one.group]) for one in status.groups if one.group in by_group)
            )


async def _complete(group: pb.GroupState, leader: ShardLeader) -> None:
    missing = [state for state in group.blocks if not state.digest]
    for start in range(0, len(missing), BLOCKS_PER_JOB):
        states = missing[start : start + BLOCKS_PER_JOB]
        work = partial(_hashed, [(leader.shard(state.model), state.block) for state in states])
        blocks: list[BlockVersion | None] = await result_of(partial(leader.run, APPLY_THREAD, work))
        for state, block in zip(states, blocks, strict=True):
            if block is not None and (digest := block.digest_of(block.version)):
                state.version = block.version
                state.digest = digest.hex()


def _hashed(wanted: list[tuple[Shard | None, int]]) -> list[BlockVersion | None]:
    """Return each block with its digest, or None if it no longer exists. This runs on the apply thread."""
    blocks: list[BlockVersion | None] = []
    for shard, block in wanted:
        index = None if shard is None else shard.info.index_of(block)
        blocks.append(None if shard is None or index is None else shard.hashed(index))
    return blocks
