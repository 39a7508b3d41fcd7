"""Compact representations of sets of blocks, the numbered fixed-size slices of a model.

A run is a sequence of consecutive blocks, written as (first block, number of blocks). Runs are sorted and never
adjacent. For example, the blocks {0, 1, 2, 5} become ((0, 3), (5, 1)).

A shard is the set of a model's blocks that one Raft group stores. It is represented as a `range`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from typing import TypeAlias

Runs: TypeAlias = tuple[tuple[int, int], ...]
"""Pairs of (first block, number of blocks)."""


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
    """Return the block numbers of a shard, which has every `stride`-th block. A stride of 0 means contiguous."""
    step = stride or 1
    return range(first, first + count * step, step)


def below(blocks: range, stop: int) -> range:
    """Return the blocks whose numbers are less than `stop`."""
    return blocks[: bisect_left(blocks, stop)]


def describe(blocks: range) -> str:
    """Format a shard's blocks for a message, such as "0 to 7" or "1 to 10 in steps of 3"."""
    steps = f" in steps of {blocks.step}" if blocks.step > 1 else ""
    return f"{blocks.start} to {blocks[-1]}{steps}" if blocks else "none"


def blocks_in(runs: Iterable[tuple[int, int]]) -> set[int]:
    return {block for first, count in runs for block in range(first, first + count)}
