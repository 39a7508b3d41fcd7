"""Encodes and decodes pages of an embedding table.

A *page* holds the stored rows for a range of key hashes. Snapshots, checkpoints and readers transfer a table as a
sequence of pages. A page can also hold blocks of the table's *admission filter*, which counts the occurrences of each
key that has no row yet.

The encoding is little-endian. The header `_HEAD` is followed by the hashes (u64), the steps (i64), the evicted hashes
(u64), the values (f32) and the filter blocks (u8).
"""

from __future__ import annotations

import struct
from dataclasses import dataclass, field, replace

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import Buffer
from paramserver.numerics.tables.keys import HASH, Hashes, check_hashes, cut
from paramserver.numerics.tables.spec import COUNTERS_PER_BLOCK, TableSpec
from paramserver.numerics.types import FLOAT, Flat

PAGE_BYTES = 2 << 20
STEP = np.dtype("<i8")
# The header fields are `next`, `updates`, a flag that `next` is set, the numbers of rows, columns and evicted hashes,
# `first_block`, and the number of filter blocks.
_HEAD = struct.Struct("<QQIIIIII")


@dataclass(frozen=True, slots=True, eq=False)
class Page:
    """Rows in ascending order of their hashes."""

    hashes: Hashes
    steps: npt.NDArray[np.int64]
    """The step that last updated each row."""
    values: Flat
    """The rows. The shape is (rows, width) if they include the optimizer state, and otherwise (rows, dim)."""
    evicted: Hashes = field(default_factory=lambda: np.empty(0, HASH))
    """The hashes of keys whose rows were evicted and not recreated. Only a page that lists changes since an earlier
    step has such hashes. In other pages, this is empty.
    """
    next: int | None = None
    """The hash at which the next page starts, or None if this is the last page of a Raft group's rows."""
    updates: int = 0
    """The number of steps that have updated the table. Adam's bias correction and Adagrad's `lr_decay` depend on it."""
    first_block: int = 0
    blocks: npt.NDArray[np.uint8] = field(default_factory=lambda: np.empty((0, COUNTERS_PER_BLOCK), np.uint8))
    """Consecutive blocks of the table's admission filter, starting at the index `first_block`."""

    def buffers(self) -> list[Buffer]:
        """Return the encoded page as a list of buffers, without copying."""
        sizes = (*self.values.shape, len(self.evicted), self.first_block, len(self.blocks))
        head = _HEAD.pack(self.next or 0, self.updates, self.next is not None, *sizes)
        arrays = (self.hashes, self.steps, self.evicted, self.values, self.blocks)
        return [head, *(np.ascontiguousarray(array).reshape(-1).view(np.uint8).data for array in arrays if array.size)]

    def encode(self) -> bytes:
        return b"".join(self.buffers())

    @classmethod
    def decode(cls, spec: TableSpec, buffer: Buffer) -> Page:
        """Decode the output of `encode` without copying. Raises ValueError if the data is malformed."""
        data = np.frombuffer(buffer, np.uint8)
        if len(data) < _HEAD.size:
            raise ValueError(f"table {spec.name!r}: a page of {len(data)} bytes is truncated")
        following, updates, more, rows, columns, evicted, first_block, blocks = _HEAD.unpack_from(buffer)
        if columns not in (spec.dim, spec.width):
            raise ValueError(f"table {spec.name!r}: expected rows of {spec.dim} values, received {columns}")
        sizes = [_HEAD.size, 8 * rows, 8 * rows, 8 * evicted, 4 * rows * columns, COUNTERS_PER_BLOCK * blocks]
        if sum(sizes) != len(data):
            raise ValueError(f"table {spec.name!r}: expected a page of {sum(sizes)} bytes, received {len(data)}")
        _, hashes, steps, gone, values, counters = np.split(data, np.cumsum(sizes[:-1]))
        page = cls(
            hashes.view(HASH),
            steps.view(STEP),
            values.view(FLOAT).reshape(rows, columns),
            gone.view(HASH),
            following if more else None,
            updates,
            first_block,
            counters.reshape(blocks, COUNTERS_PER_BLOCK),
        )
        check_hashes(spec, page.hashes)
        check_hashes(spec, page.evicted)
        return page

    def within(self, spec: TableSpec, buckets: range) -> Page:
        """Return a page with only the rows and filter blocks of these buckets (ranges of hashes).

        Even if the result has no rows, it still carries `updates` and may have filter blocks.
        """
        rows = cut(spec, self.hashes, buckets)
        first = max(self.first_block, buckets.start * spec.bucket_blocks)
        stop = max(first, buckets.stop * spec.bucket_blocks)
        return replace(
            self,
            hashes=self.hashes[rows],
            steps=self.steps[rows],
            values=self.values[rows],
            evicted=self.evicted[cut(spec, self.evicted, buckets)],
            first_block=first,
            blocks=self.blocks[first - self.first_block : stop - self.first_block],
        )
