"""Compact forms of a set of blocks: runs of adjacent blocks, and the blocks of one shard.

Invariant: runs are in ascending order and do not touch. Must not know: what is said of the blocks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import TypeAlias

Runs: TypeAlias = tuple[tuple[int, int], ...]
"""(first block, count)"""


def runs_of(blocks: Iterable[int]) -> Runs:
    found: list[tuple[int, int]] = []
    for block in sorted(blocks):
        first, count = found[-1] if found else (-1, 0)
        if found and block == first + count:
            found[-1] = first, count + 1
        else:
            found.append((block, 1))
    return tuple(found)


def shard_blocks(first: int, count: int, stride: int) -> range:
    """The numbers of a shard's blocks. `stride` is 0 for a model that is not striped, whose shards are contiguous."""
    step = stride or 1
    return range(first, first + count * step, step)


def below(blocks: range, stop: int) -> range:
    """Those of the blocks whose numbers are less than `stop`."""
    return blocks[: bisect_left(blocks, stop)]


def describe(blocks: range) -> str:
    """A shard's blocks for a message, such as "0 to 7" or "1 to 10 in steps of 3"."""
    steps = f" in steps of {blocks.step}" if blocks.step > 1 else ""
    return f"{blocks.start} to {blocks[-1]}{steps}" if blocks else "none"


def blocks_in(runs: Iterable[tuple[int, int]]) -> set[int]:
    return {block for first, count in runs for block in range(first, first + count)}
