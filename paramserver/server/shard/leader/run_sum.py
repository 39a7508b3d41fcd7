"""Adds one rank's run to the sums of its blocks, and joins the sums that it completes for the log.

Ranks may cut their runs differently. The run that arrives last decides which blocks share a command, so a sum never
waits for other blocks. A `RunSum` runs on the event loop if it is small, and otherwise on the sum thread.
"""

from __future__ import annotations

from collections.abc import Sequence
from operator import attrgetter
from typing import TypeAlias

import numpy as np

from paramserver.common.errors import Refusal
from paramserver.numerics.codecs import payload_bytes
from paramserver.numerics.norms import SKIPPED
from paramserver.server.shard.leader.dense_sum import DenseSum
from paramserver.server.shard.leader.row_sum import RowSum
from paramserver.server.shard.leader.sum_rules import SumRules
from paramserver.server.shard.leader.summed import SumFailure, Summed, grouped_fields
from paramserver.server.shard.machine.commands import new_buffer
from paramserver.server.shard.machine.masks import joined_absent
from paramserver.wire.frames import PushKind
from paramserver.wire.runs import BlockReply, Contribution

Sum: TypeAlias = DenseSum | RowSum
SumOutcome: TypeAlias = list[Summed | SumFailure] | Refusal | None
"""The sums that a run has completed, or why the entire run is rejected. None means that it has completed no sum."""

ROW_COST = 8
"""Merging a byte of rows takes about as long as adding this many bytes of dense gradients."""

_absent_of, _block_of, _is_alive = attrgetter("absent"), attrgetter("block"), attrgetter("alive")


def new_sum(rules: SumRules, index: int, step: int) -> Sum:
    return DenseSum(rules, index, step) if index < rules.info.create.blocks else RowSum(rules, index, step)


class RunSum:
    """The work that one run causes. The event loop `include`s its blocks in ascending order, and then calls it once."""

    __slots__ = ("_dense", "_pieces", "_rank", "_rows", "_rules", "_targets", "cost", "may_join")

    def __init__(self, rules: SumRules, rank: int) -> None:
        self._rules = rules
        self._rank = rank
        self._dense: list[tuple[DenseSum, Contribution]] = []
        self._rows: RowSum | None = None
        self._targets: list[Sum] = []
        self._pieces: Sequence[Contribution] = ()
        self.cost = 0
        """An estimate of the work, in bytes of dense gradients."""
        self.may_join = False
        """Whether all replicas can apply a command for several blocks."""

    def include(self, target: Sum, block: Contribution, earlier: Sequence[Contribution]) -> None:
        """`earlier` has the pieces of the rank's rows that arrived before this run."""
        self._targets.append(target)
        if isinstance(target, DenseSum):
            self._dense.append((target, block))
            self.cost += 4 * self._rules.info.elements[target.index]
            return
        self._rows, self._pieces = target, (*earlier, block)
        for piece in self._pieces:
            target.received_bytes += len(piece.payload)
        self.cost += ROW_COST * target.received_bytes  # The last rank's run merges the rows of all ranks.

    def __call__(self) -> SumOutcome:
        rules, rank, rows = self._rules, self._rank, self._rows
        if not any(map(_is_alive, self._targets)):
            return None
        with np.errstate(all="ignore"):
            try:
                checked = [target.checked(rules, rank, block) for target, block in self._dense]
                if rows is not None:
                    rows.add(rules, rank, self._pieces)
            except Refusal as refusal:
                return refusal.with_traceback(None)
            complete = []
            for (target, block), values in zip(self._dense, checked, strict=True):
                target.add(rules, rank, block, values)
                if not target.missing:
                    complete.append(target)
            outcomes = list(map(self._finish_dense, self._joined(complete))) if complete else []
            if rows is not None and not rows.missing:
                outcomes.append(self._finish_rows(rows))
        return outcomes or None

    def _joined(self, sums: list[DenseSum]) -> list[list[DenseSum]]:
        """Divide complete sums into those that share a command: consecutive blocks that the command treats alike."""
        joined = [[sums[0]]]
        for one in sums[1:]:
            last = joined[-1][-1]
            if self.may_join and (one.index, one.kind, one.is_buffer) == (last.index + 1, last.kind, last.is_buffer):
                joined[-1].append(one)
            else:
                joined.append([one])
        return joined

    def _finish_dense(self, sums: list[DenseSum]) -> Summed | SumFailure:
        rules, info, first = self._rules, self._rules.info, sums[0]
        indexes = range(first.index, first.index + len(sums))
        summed = Summed(rules, first.step, rules.contributors(self._rank), indexes, first.kind, [])
        if first.kind is not PushKind.GRADIENT:
            summed.blocks = [BlockReply(norm=SKIPPED if first.kind is PushKind.SKIP else 0.0)] * len(sums)
            return summed
        if any(map(_absent_of, sums)):
            summed.absent = joined_absent(info.layout, map(_block_of, sums), map(_absent_of, sums))
        codec, grouped = info.codec_of(first.block, info.create.spec.log_codec), grouped_fields(rules, summed.absent)
        elements = info.starts[indexes.stop] - info.starts[indexes.start]
        summed.buffer, rest = new_buffer(elements, codec, b"" if grouped is None else grouped.trailer)
        try:
            for one in sums:
                size = payload_bytes(codec, info.elements[one.index])
                summed.blocks.append(one.finish(rules, codec, rest[:size]))
                rest = rest[size:]
        except Refusal as refusal:
            return SumFailure(indexes, refusal.with_traceback(None))
        return summed

    def _finish_rows(self, rows: RowSum) -> Summed | SumFailure:
        try:
            return rows.finish(self._rules, self._rules.contributors(self._rank))
        except Refusal as refusal:
            return SumFailure(range(rows.index, rows.index + 1), refusal.with_traceback(None))
