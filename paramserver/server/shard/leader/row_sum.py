"""Merges the table rows that the ranks send to a group for one step, and splits the result into log commands.

Rows with the same key are added in a fixed tree over the ranks (S4 fixed-sum-tree). The result does not depend on the
order of arrival, or on which other keys the group stores. This code runs on the sum thread.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import fields
from functools import reduce

import numpy as np

from paramserver.common.checksum import crc32c, joined_crc32c
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.gradient_limits import first_invalid_row, row_limit
from paramserver.model.spec import NonFinite
from paramserver.numerics.codecs import Codec
from paramserver.numerics.norms import NO_NORM, SKIPPED, exact_sum
from paramserver.numerics.tables.batches import merged, norms
from paramserver.server.shard.leader.open_sum import (
    HeaderlessSum,
    SumCommand,
    SumFailure,
    check_crc,
    clipping_norm,
    completed,
    expected_instead,
)
from paramserver.server.shard.machine.commands import HEADER_BYTES, Buffer, GroupedFields, UpdateBlock
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.tables.commands import UpdateRows, encode_rows, header
from paramserver.server.shard.machine.tables.shard import buckets_of
from paramserver.wire.frames import PAYLOAD_BYTES_MAX, PushFrame, PushKind
from paramserver.wire.table_frames import Batches, cut, joined, pack, unpack

_SHARED_FIELDS = tuple(field.name for field in fields(UpdateBlock))


@dataclass(frozen=True, slots=True)
class SummedRows(HeaderlessSum):
    """The merged rows of a step. `pieces` holds each command without its header, and the CRC32C of its rows."""

    pieces: tuple[tuple[Buffer, int], ...] = ()
    plan: bytes = b""

    def complete(self, norm: float = NO_NORM) -> SumCommand:
        if norm == SKIPPED:
            return HeaderlessSum.complete(self, norm)
        plan = self.plan
        sizes = [len(buffer) - HEADER_BYTES - len(plan) for buffer, _ in self.pieces]
        crcs = [crc for _, crc in self.pieces]
        checksum = reduce(lambda crc, piece: joined_crc32c(crc, *piece), zip(crcs[1:], sizes[1:], strict=True), crcs[0])
        shared = {name: getattr(self.command, name) for name in _SHARED_FIELDS}
        entries = []
        for number, ((buffer, crc), size) in enumerate(zip(self.pieces, sizes, strict=True)):
            head = header(
                UpdateRows(**shared, piece=number, pieces=len(sizes), checksum=checksum, plan=plan, norm=norm)
            )
            buffer.data[:HEADER_BYTES], buffer.data[HEADER_BYTES + size :] = head, plan
            buffer.flags.writeable = False
            crc = joined_crc32c(crc32c(head), crc, size)
            entries.append(SumCommand(buffer.data, crc32c(plan, crc)))
        return SumCommand(entries[0].payload, entries[0].crc, tuple(entries[1:]))


class RowSum:
    """The implementation of `paramserver.server.shard.leader.sum_kinds.Sum` for the rows of tables."""

    def __init__(self, info: ShardInfo, block: int, step: int, plan: bytes = b"", *, clips: bool = False) -> None:
        self.abandoned = False
        self.info = info
        self._block = block
        self._step = step
        self._plan = plan
        self._clips = clips
        self._tables = info.create.spec.tables
        self._skips = False
        self._arrived: dict[int, Batches] = {}

    @staticmethod
    def check(_info: ShardInfo, frame: PushFrame, /) -> None:
        if frame.codec is not Codec.FP32:
            raise invalid("codec", "FP32 for the rows of tables", frame.codec.name)

    @staticmethod
    def window_bytes(_info: ShardInfo, _block: int, /) -> int:
        """Return the memory to reserve for one contribution.

        The amount is fixed, although contributions vary in size. The stream has already enforced their size limit.
        """
        return PAYLOAD_BYTES_MAX

    @classmethod
    def alone(cls, info: ShardInfo, rank: int, frame: PushFrame) -> SumCommand | SumFailure:
        """Rows that fit into one entry are logged as they arrived, because there is nothing to merge."""
        own, create = cls(info, frame.block, frame.step, frame.plan), info.create
        if frame.earlier or not 0 < len(frame.payload) <= create.spec.block_bytes:
            return completed(own.take(rank, frame))
        try:
            batches = own._checked(rank, frame)
        except Refusal as refusal:
            return SumFailure(rank, refusal)
        if all(batch is None for batch in batches):
            return completed(own.take(rank, frame))
        command = UpdateRows(
            model=create.model,
            generation=create.generation,
            view=info.view.number,
            block=frame.block,
            step=frame.step,
            kind=PushKind.GRADIENT,
            contributors=info.contributors,
            count=info.count,
            elements=0,
            grouped=GroupedFields(frame.plan) if create.spec.param_groups else None,
            piece=0,
            pieces=1,
            checksum=frame.crc,
            plan=frame.plan,
            rows=frame.payload,
        )
        payload = encode_rows(command)
        return SumCommand(memoryview(payload), crc32c(payload))

    def take(self, rank: int, frame: PushFrame) -> HeaderlessSum | SumFailure | None:
        if self.abandoned:
            return None
        with np.errstate(all="ignore"):
            try:
                self._arrived[rank] = self._checked(rank, frame)
            except Refusal as refusal:
                return SumFailure(rank, refusal)
            self._skips |= frame.kind is PushKind.SKIP
            if len(self._arrived) < len(self.info.members):
                return None
            try:
                return self._summed()
            except Refusal as refusal:
                return SumFailure(None, refusal)

    def _checked(self, rank: int, frame: PushFrame) -> Batches:
        if frame.kind is not PushKind.GRADIENT:
            return [None] * len(self._tables)
        frames = (*frame.earlier, frame)
        for one in frames:
            check_crc(rank, one, crc32c(one.payload))
        try:
            batches = unpack(self._tables, buckets_of(self.info), joined([one.payload for one in frames]))
        except ValueError as error:
            raise invalid("rows", "the sorted rows of this group's part", str(error)) from None
        self._check_finite(batches, f"rank {rank}", rank, limited=True)
        return batches

    def _summed(self) -> HeaderlessSum:
        by_rank, self._arrived = [self._arrived[rank] for rank in self.info.members], {}
        if self._skips:
            return HeaderlessSum(self._command(PushKind.SKIP), None, 0, SKIPPED, False)
        if all(batch is None for batches in by_rank for batch in batches):
            return HeaderlessSum(self._command(PushKind.EMPTY), None, 0, 0.0, False)
        total = by_rank[0]
        if len(by_rank) > 1:
            by_table = zip(self._tables, zip(*by_rank, strict=True), strict=True)
            total = [merged(table, own) if any(one is not None for one in own) else None for table, own in by_table]
            self._check_finite(total, "the sum over all ranks", 0, limited=False)
        squares = self._squares(total) if self._clips else []
        norm = math.sqrt(math.fsum(squares)) if all(map(math.isfinite, squares)) else SKIPPED
        buffers = cut(pack(total), self.info.create.spec.block_bytes, head=HEADER_BYTES, tail=len(self._plan))
        pieces = tuple((one, crc32c(one.data[HEADER_BYTES : len(one) - len(self._plan)])) for one in buffers)
        exact = () if norm == SKIPPED else exact_sum(squares)
        return SummedRows(self._command(PushKind.GRADIENT), None, 0, norm, False, exact, pieces, self._plan)

    def _squares(self, batches: Batches) -> Sequence[float]:
        """Return the squared norm of the mean gradient in each hash bucket.

        Buckets never span groups, so the values do not depend on the number of groups (T4 any-number-of-groups).
        """
        pairs = zip(self._tables, batches, strict=True)
        means = [
            norm / self.info.divisor for table, batch in pairs if batch is not None for norm in norms(table, batch)
        ]
        return [mean * mean for mean in means]

    def _check_finite(self, batches: Batches, who: str, rank: int, *, limited: bool) -> None:
        """`limited` is true for the rows of one rank, whose limit leaves room for the sum."""
        if (spec := self.info.create.spec).non_finite is NonFinite.ALLOW:
            return
        norm = clipping_norm(self.info, self._plan) if self._clips else None
        for table, batch in zip(self._tables, batches, strict=True):
            if batch is None:
                continue
            limit = row_limit(spec, table, norm) if limited else math.inf
            if (found := first_invalid_row(batch, limit)) is not None:
                expected = expected_instead(found[1], limit)
                what = f"{found[1]} from {who} in table {table.name!r} at key {found[0]} (step {self._step})"
                raise Refusal(
                    Reason.NON_FINITE,
                    f"gradient: expected {expected}, received {what}",
                    field=table.name,
                    expected=expected,
                    received=what,
                    hint="check the loss; a worker may skip the whole step, or the model's policy may allow it",
                    rank=rank,
                )

    def _command(self, kind: PushKind) -> UpdateBlock:
        info = self.info
        return UpdateBlock(
            model=info.create.model,
            generation=info.create.generation,
            view=info.view.number,
            block=self._block,
            step=self._step,
            kind=kind,
            contributors=info.contributors,
            count=info.count,
            elements=0,
            grouped=GroupedFields(self._plan) if info.create.spec.param_groups else None,
        )
