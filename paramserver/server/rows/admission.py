"""Counts the occurrences of keys that have no row yet, for `admit_after`: a blocked counting Bloom filter.

A key has three counters in one block, and its count is the smallest of them. A key that passes takes its count out
again. A block that is more than half in use is cleared, so rare keys never saturate the filter. Blocks are in the order
of the hashes and never span buckets, so the result does not depend on the parts.
"""

from __future__ import annotations

import numpy as np
import numpy.typing as npt

from paramserver.server.rows.memory import reserved
from paramserver.server.rows.state import OldBlocks
from paramserver.wire.tables.keys import Hashes
from paramserver.wire.tables.spec import ADMIT_AFTER_MAX, COUNTERS_PER_BLOCK, TableSpec


def first_block_from(spec: TableSpec, start: int) -> int:
    """The number of blocks that begin below the hash `start`."""
    return -(-start * spec.buckets * spec.bucket_blocks >> 64)


def start_of_block(spec: TableSpec, block: int) -> int:
    """The highest hash whose `first_block_from` is `block`."""
    return (block << 64) // (spec.buckets * spec.bucket_blocks)


class AdmissionFilter:
    """The blocks of one part. Not thread-safe."""

    def __init__(self, spec: TableSpec, buckets: range) -> None:
        self._spec = spec
        self.first_block = buckets.start * spec.bucket_blocks
        self.blocks: npt.NDArray[np.uint8] = reserved((len(buckets) * spec.bucket_blocks, COUNTERS_PER_BLOCK), np.uint8)

    def passes(self, hashes: Hashes, counts: npt.NDArray[np.uint8]) -> tuple[npt.NDArray[np.bool_], OldBlocks]:
        """Count all distinct keys of a step that have no row. Returns which of them have occurred often enough, and
        the numbers and old contents of the blocks that this changed."""
        total = np.uint64(self._spec.buckets * self._spec.bucket_blocks)
        blocks = ((hashes >> np.uint64(32)) * total >> np.uint64(32)).view(np.int64) - self.first_block
        touched, inverse = np.unique(blocks, return_inverse=True)
        old = self.blocks[touched]
        counters = old.astype(np.int32).reshape(-1)
        # Three different counters: a start and an odd stride.
        bits = hashes.view(np.int64)[:, None]
        offsets = ((bits & 63) + np.arange(3) * ((bits >> 6) & 63 | 1)) & 63
        places = inverse[:, None] * COUNTERS_PER_BLOCK + offsets
        np.add.at(counters, places.reshape(-1), counts.astype(np.int32).repeat(3))
        estimates = counters[places].min(axis=1)
        passed: npt.NDArray[np.bool_] = estimates >= self._spec.admit_after
        np.subtract.at(counters, places[passed].reshape(-1), estimates[passed].repeat(3))
        result = counters.clip(0, ADMIT_AFTER_MAX).astype(np.uint8).reshape(-1, COUNTERS_PER_BLOCK)
        result[np.count_nonzero(result, axis=1) > COUNTERS_PER_BLOCK // 2] = 0
        self.blocks[touched] = result
        return passed, (touched, old)
