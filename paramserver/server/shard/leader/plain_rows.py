"""Encodes the most frequent asynchronous push in few steps: a few rows for a model that has only tables.

Such a push is *plain*. This module only recognizes pushes that `RowSum` would accept, with the same functions, and
produces the same command. It reports no errors, because every other frame takes the ordinary path.
"""

from __future__ import annotations

from paramserver.common.checksum import crc32c
from paramserver.model.gradient_limits import first_invalid_row, row_limit
from paramserver.numerics.codecs import Codec
from paramserver.server.shard.leader.open_sum import SumCommand
from paramserver.server.shard.machine.commands import HEADER_BYTES
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.tables.commands import encode_plain_rows
from paramserver.server.shard.machine.tables.shard import buckets_of
from paramserver.wire.frames import PushFrame, PushKind
from paramserver.wire.table_frames import unpack


class PlainRows:
    """The encoder for one shard. A plain push has at most `bytes_max` of rows."""

    def __init__(self, info: ShardInfo, bytes_max: int) -> None:
        spec = info.create.spec
        self._tables, self._buckets = spec.tables, buckets_of(info)
        self._limits = [row_limit(spec, table) for table in spec.tables]
        has_only_rows = not info.create.blocks and not spec.param_groups
        self._bytes_max = min(bytes_max, spec.block_bytes) if has_only_rows else 0
        self._plain_fields = info.block_at(0), PushKind.GRADIENT, Codec.FP32

    def fits(self, frame: PushFrame) -> bool:
        """Return whether the frame's header is that of a plain push."""
        has_options = frame.plan or frame.absent or frame.hold or frame.more or frame.earlier or frame.bundled
        is_small = 0 < len(frame.payload) <= self._bytes_max
        return is_small and not has_options and (frame.block, frame.kind, frame.codec) == self._plain_fields

    def command(self, info: ShardInfo, rank: int, frame: PushFrame) -> SumCommand | None:
        """Return the command of a frame that `fits`, or None if its rows are not plainly valid."""
        payload = encode_plain_rows(info, rank, frame.block, frame.step, frame.payload, frame.crc)
        rows = memoryview(payload)[HEADER_BYTES:]  # Unlike the frame's payload, this copy is aligned.
        if crc32c(rows) != frame.crc:
            return None
        try:
            batches = unpack(self._tables, self._buckets, rows)
        except ValueError:
            return None
        for batch, limit in zip(batches, self._limits, strict=True):
            if batch is None or first_invalid_row(batch, limit) is not None:
                return None
        return SumCommand(memoryview(payload), crc32c(payload))
