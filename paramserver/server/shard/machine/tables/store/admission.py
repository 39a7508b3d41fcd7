"""Counts the occurrences of keys that have no row yet, so that a key gets a row only after `admit_after` occurrences.

A key's hash selects a block of 16 slots. Each slot holds one key's count and its tag, which is a 24-bit value derived
from the hash. Two keys share a count only if their tags collide. That happens less than once in a million occurrences,
whatever the size of a step. A block keeps the keys that occurred most recently. Blocks are ordered by hash and never
span hash buckets, so the result does not depend on how the table is divided among groups.

Older servers use each block as a counting Bloom filter instead. A table uses Bloom filters until it is "revised", which
happens once all servers are upgraded. After that, each block remains a Bloom filter until it is empty or too full, and
then switches to slots. The two formats are easy to distinguish: at least half of a Bloom filter's bytes are zero, and a
block of slots has no zero byte.
"""

from __future__ import annotations

from functools import partial
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.numerics.tables.keys import Hashes, mixed
from paramserver.numerics.tables.spec import ADMIT_AFTER_MAX, COUNTERS_PER_BLOCK, TableSpec
from paramserver.server.shard.machine.tables.store.memory import reserved
from paramserver.server.shard.machine.tables.store.state import OldBlocks

Bytes: TypeAlias = npt.NDArray[np.uint8]
Indices: TypeAlias = npt.NDArray[np.intp]
Passed: TypeAlias = npt.NDArray[np.bool_]

_SLOTS = COUNTERS_PER_BLOCK // 4
_EMPTY = np.uint32(0xFFFFFFFF)
_TAG_BITS = 24


def first_block_from(spec: TableSpec, start: int) -> int:
    """Return the number of blocks that begin below the hash `start`."""
    return -(-start * spec.buckets * spec.bucket_blocks >> 64)


def start_of_block(spec: TableSpec, block: int) -> int:
    """Return the highest hash whose `first_block_from` is `block`."""
    return (block << 64) // (spec.buckets * spec.bucket_blocks)


class AdmissionFilter:
    """The counting blocks for one range of buckets. This class is not thread-safe."""

    def __init__(self, spec: TableSpec, buckets: range) -> None:
        self._spec = spec
        self.first_block = buckets.start * spec.bucket_blocks
        self.blocks: npt.NDArray[np.uint8] = reserved((len(buckets) * spec.bucket_blocks, COUNTERS_PER_BLOCK), np.uint8)
        self.overflowed = False
        """True once a step had so many new keys that over a tenth of them found no slot. It is not replicated."""

    def passes(self, hashes: Hashes, counts: Bytes, step: int, *, revised: bool) -> tuple[Passed, OldBlocks]:
        """Count the distinct keys of a step that have no row.

        Return a mask of the keys that have occurred often enough, and the numbers and old contents of the changed
        blocks.
        """
        total = np.uint64(self._spec.filter_blocks)
        numbers = ((hashes >> np.uint64(32)) * total >> np.uint64(32)).view(np.int64) - self.first_block
        touched, inverse = np.unique(numbers, return_inverse=True)
        old, passed = self.blocks[touched], np.empty(len(hashes), bool)
        in_use = np.count_nonzero(old, axis=1)
        bloom = (in_use > 0) & (in_use + 3 * np.bincount(inverse) <= COUNTERS_PER_BLOCK // 2) | (not revised)
        for chosen, count in ((bloom, self._count_in_bloom_filter), (~bloom, partial(self._count_in_slots, step))):
            if (keys := chosen[inverse]).any():
                places = (chosen.cumsum() - 1)[inverse[keys]]
                passed[keys], self.blocks[touched[chosen]] = count(old[chosen], places, hashes[keys], counts[keys])
        return passed, (touched, old)

    def _count_in_slots(
        self, step: int, blocks: Bytes, places: Indices, hashes: Hashes, counts: Bytes
    ) -> tuple[Passed, Bytes]:
        """Count keys in blocks of slots. `places` is the position of each key's block in `blocks`."""
        slots = np.where(blocks.all(axis=1, keepdims=True), blocks.view("<u4"), _EMPTY)
        low = hashes.astype(np.uint32)
        tags = (low % 254 + 1) | (low // 254 % 254 + 1) << 8 | (low // 254**2 % 254 + 1) << 16
        keys, columns = np.nonzero(slots[places] & ((1 << _TAG_BITS) - 1) == tags[:, None])
        totals = np.maximum(counts, 1).astype(np.uint32)
        totals[keys] += slots[places[keys], columns] >> _TAG_BITS
        slots[places[keys], columns] = _EMPTY
        passed: Passed = totals >= self._spec.admit_after
        # If a block has more keys than slots, it keeps the keys with the highest counts. Ties are broken differently in
        # each step, so that the same key does not lose every time.
        waiting = np.flatnonzero(~passed)
        draws = (mixed(hashes[waiting] ^ np.uint64(step)) >> np.uint64(40)).view(np.int64)
        order = places[waiting] << 32 | (ADMIT_AFTER_MAX - totals[waiting].astype(np.int64)) << 24 | draws
        waiting = waiting[order.argsort(kind="stable")]
        ranks = np.arange(len(waiting)) - places[waiting].searchsorted(places[waiting])
        kept = waiting[ranks < _SLOTS]
        self.overflowed |= 10 * (len(waiting) - len(kept)) > len(waiting) + 10 * _SLOTS
        both = np.concatenate([np.full_like(slots, _EMPTY), slots], axis=1)
        both[places[kept], ranks[ranks < _SLOTS]] = tags[kept] | totals[kept] << _TAG_BITS
        newest = (both == _EMPTY).argsort(axis=1, kind="stable")[:, :_SLOTS]
        return passed, np.ascontiguousarray(np.take_along_axis(both, newest, axis=1), "<u4").view(np.uint8)

    def _count_in_bloom_filter(
        self, blocks: Bytes, places: Indices, hashes: Hashes, counts: Bytes
    ) -> tuple[Passed, Bytes]:
        """Count keys in Bloom filter blocks.

        A key has three counters, and its count is the smallest of them. When a key is admitted, its count is subtracted
        again. A block is cleared if more than half of its counters are in use.
        """
        counters = blocks.astype(np.int32).reshape(-1)
        # A start position and an odd stride select three different counters.
        bits = hashes.view(np.int64)[:, None]
        own = places[:, None] * COUNTERS_PER_BLOCK + (((bits & 63) + np.arange(3) * ((bits >> 6) & 63 | 1)) & 63)
        np.add.at(counters, own.reshape(-1), counts.astype(np.int32).repeat(3))
        estimates = counters[own].min(axis=1)
        passed: Passed = estimates >= self._spec.admit_after
        np.subtract.at(counters, own[passed].reshape(-1), estimates[passed].repeat(3))
        result = counters.clip(0, ADMIT_AFTER_MAX).astype(np.uint8).reshape(-1, COUNTERS_PER_BLOCK)
        result[np.count_nonzero(result, axis=1) > COUNTERS_PER_BLOCK // 2] = 0
        return passed, result
