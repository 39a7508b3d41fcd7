"""Keeps one model's open sums in the order of their steps and blocks (S5 one-block-order).

Open sums stay within a window of (step, block) pairs that starts at the lowest pair not yet proposed. This limits
memory. The lowest pair always fits, so the window cannot deadlock.

For example, take 10 blocks and a window of 4. If block 2 of step 7 is the lowest pair not yet proposed, blocks 2 to 5
are in the window. A run is accepted if it begins there. A run that begins with block 6 waits on its stream until the
sum of block 2 is complete.
"""

from __future__ import annotations

from collections.abc import Iterable

from paramserver.server.shard.leader.block_sum import BlockSum
from paramserver.server.shard.leader.proposer import AggregatorHost
from paramserver.server.shard.leader.streams import RankStream


class BlockOrder:
    """The open sum of each block, by the block's index in the shard. The aggregator keeps `versions` current."""

    def __init__(self, versions: list[int], window: int, leader: AggregatorHost) -> None:
        self._leader = leader
        self._window = window
        self._blocks = len(versions)
        self._versions = versions
        self.sums: list[BlockSum | None] = [None] * self._blocks
        self._lowest = 0

    def in_window(self, step: int, index: int) -> bool:
        return step * self._blocks + index < self._lowest + self._window

    def first_skipped(self, stream: RankStream, step: int, index: int) -> int | None:
        """Return the index of a block that the rank has wrongly skipped, or None.

        A rank must send blocks in ascending order, and may omit only blocks that are already proposed or applied (S5
        one-block-order). Otherwise the window could deadlock: its sums would wait for ranks that are waiting for room
        in the window.
        """
        first = 0
        if stream.position is not None:
            last_step, last = stream.position
            if last_step == step:
                first = last + 1
            elif last_step < step:
                for skipped in range(last + 1, self._blocks):
                    if self._next_step(skipped) <= last_step:
                        return skipped
        for skipped in range(first, index):
            if self._next_step(skipped) <= step:
                return skipped
        return None

    def reserve(self, step: int, index: int, size: int) -> bool:
        """Try to reserve memory in the node's `SumWindow` for a run that begins at `index`.

        This always succeeds for the lowest open block, because all other blocks wait for it.
        """
        lowest = step * self._blocks + index == self._lowest
        return self._leader.sum_window.take(size, always=lowest, later=self._leader.retry_pending)

    def free(self, size: int) -> None:
        for retry in self._leader.sum_window.give(size):
            self._leader.effects.post(retry)

    def discard(self, sums: Iterable[BlockSum]) -> None:
        size = 0
        for block_sum in sums:
            size += block_sum.reserved_bytes
            block_sum.sum.alive, self.sums[block_sum.index] = False, None
            if block_sum.run is not None:
                block_sum.run.open_blocks -= 1
        if size:
            self.free(size)

    def advance(self) -> None:
        while self._next_step(self._lowest % self._blocks) > self._lowest // self._blocks:
            self._lowest += 1

    def rewind(self) -> None:
        self._lowest = min(version * self._blocks + index for index, version in enumerate(self._versions))
        self.advance()

    def _next_step(self, index: int) -> int:
        """Return the lowest step of this block that is not yet proposed."""
        block_sum = self.sums[index]
        version = self._versions[index]
        return version + 1 if block_sum is not None and block_sum.run and block_sum.step == version else version
