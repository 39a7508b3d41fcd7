"""Defines the counting model, whose weights show exactly which updates were applied.

Each rank owns PART consecutive elements of every block. Step s adds 1 to element s % PART of the rank's part. For
example, with PART = 4, six steps give [2, 2, 1, 1]. If step 2 is lost and step 3 is applied twice, the result is [2, 2,
0, 2], so the two errors do not cancel out.

The counts stay far below 2^24, so float32 holds them exactly. If a weight is not an integer, `check` reports one
missing and one extra update. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

MODEL = "counting"
RANKS = 2
BLOCK_BYTES = 4096
BLOCK_ELEMENTS = BLOCK_BYTES // 4
BLOCKS = 6
"""On a cluster of three nodes, each Raft group then stores two blocks."""
PART = BLOCK_ELEMENTS // RANKS
"""The number of elements per rank in each block. Steps that are PART apart update the same element."""

Array = npt.NDArray[np.float32]


@dataclass(frozen=True, slots=True)
class Count:
    """The numbers of missing and of unexpected updates. An update is one rank's push to one block in one step."""

    missing: int
    extra: int

    def __add__(self, other: Count) -> Count:
        return Count(self.missing + other.missing, self.extra + other.extra)


NOTHING = Count(0, 0)


def position(rank: int, step: int) -> int:
    """Return the index within a block of the element that this rank increments in this step."""
    return rank * PART + step % PART


def gradient(rank: int, step: int, out: Array) -> None:
    """Write the gradient of a step to `out`, which has BLOCKS * BLOCK_ELEMENTS elements.

    The model sums gradients and uses SGD with a learning rate of 1, so a gradient of -1 increments a weight.
    """
    out[:] = 0.0
    out.reshape(BLOCKS, BLOCK_ELEMENTS)[:, position(rank, step)] = -1.0


def expected(steps: int) -> npt.NDArray[np.int64]:
    """Return the PART values that one rank's part of a block must hold after `steps` steps."""
    whole, rest = divmod(max(steps, 0), PART)
    counts = np.full(PART, whole, np.int64)
    counts[:rest] += 1
    return counts


def check(block: Array, acknowledged: Sequence[int], attempted: Sequence[int]) -> Count:
    """Count the missing and extra updates in one block.

    The block must contain the first `acknowledged[r]` steps of rank r. It may also contain later steps of that rank, up
    to a total of `attempted[r]`.
    """
    found = np.nan_to_num(np.asarray(block, np.float64), nan=-1.0, posinf=2.0**40, neginf=-1.0)
    whole = np.rint(found)
    broken = int(np.count_nonzero(found != whole))
    parts = whole.astype(np.int64).reshape(RANKS, PART)
    missing = extra = broken
    for part, least, most in zip(parts, acknowledged, attempted, strict=True):
        missing += int(np.maximum(expected(least) - part, 0).sum())
        extra += int(np.maximum(part - expected(most), 0).sum())
    return Count(missing, extra)


def check_all(blocks: Sequence[Array], acknowledged: Sequence[int], attempted: Sequence[int]) -> Count:
    total = NOTHING
    for block in blocks:
        total += check(block, acknowledged, attempted)
    return total


def bounds(completed: Sequence[int], pushed: Sequence[int]) -> tuple[list[int], list[int]]:
    """Return, per rank, how many steps every block must contain and how many it may contain.

    `completed` is the number of steps that each rank has completed. `pushed` is the number of steps that each rank has
    started to push.

    A step is applied only after all ranks have pushed it, so the lowest `pushed` is the upper limit. A step that any
    rank has completed contains the updates of all ranks, so the highest `completed` is the lower limit. For example,
    completed [4, 5] and pushed [6, 7] mean that a block has 5 or 6 steps.
    """
    acknowledged = max(completed, default=0)
    attempted = max(acknowledged, min(pushed, default=0))
    return [acknowledged] * RANKS, [attempted] * RANKS
