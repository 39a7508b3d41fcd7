"""Merges the table rows that the ranks send to a group for one step, and cuts the result into pieces for the log.

Rows with the same key are added in a fixed tree over the ranks (S4 fixed-sum-tree). The result does not depend on the
order of arrival, or on which other keys the group stores.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

from paramserver.common.checksum import crc32c
from paramserver.common.errors import invalid
from paramserver.model.gradient_limits import first_invalid_row
from paramserver.numerics.norms import SKIPPED, exact_sum
from paramserver.numerics.tables.batches import merged, norms
from paramserver.server.shard.leader.sum_rules import SumRules
from paramserver.server.shard.leader.summed import Summed, expected_instead, not_finite, wrong_crc
from paramserver.server.shard.machine.commands import HEADER_BYTES
from paramserver.wire.frames import PushKind
from paramserver.wire.runs import BlockReply, Contribution, payload_of
from paramserver.wire.table_frames import Batches, Bytes, cut, joined, pack, unpack


class RowSum:
    """Accepts one contribution from each rank, in any order. Only one thread at a time may use an instance."""

    __slots__ = ("_arrived", "_encoded", "_skips", "alive", "block", "index", "missing", "received_bytes", "step")

    def __init__(self, rules: SumRules, index: int, step: int) -> None:
        self.alive = True
        """The event loop clears this when the sum is applied or dropped, and then ignores its results."""
        self.index = index
        self.block = rules.info.block_at(index)
        self.step = step
        self.missing = rules.ranks
        self.received_bytes = 0
        """The size of all admitted contributions. Only the event loop uses this attribute."""
        self._skips = False
        self._arrived: dict[int, Batches] = {}
        """The rows by leaf of the sum tree."""
        self._encoded: list[Bytes] = []
        """The rows as they arrived, if they are the only contribution."""

    def add(self, rules: SumRules, rank: int, pieces: Sequence[Contribution]) -> None:
        """Add a rank's rows, which arrived in these pieces. Raise `Refusal` before any change if they are invalid."""
        tables, kind = rules.info.create.spec.tables, pieces[-1].kind
        batches: Batches = [None] * len(tables)
        if kind is PushKind.GRADIENT:
            for piece in pieces:
                if (found := crc32c(piece.payload)) != piece.crc:
                    raise wrong_crc(rank, self.block, self.step, found, piece.crc)
            data = joined(list(map(payload_of, pieces)))
            try:
                batches = unpack(tables, rules.buckets, data)
            except ValueError as error:
                raise invalid("rows", "the sorted rows of this group's part", str(error)) from None
            self._check_finite(rules, batches, rules.row_limits, rank)
            self._encoded = [data] if rules.ranks == 1 else []
        self._arrived[rules.leaves.get(rank, 0)] = batches
        self._skips |= kind is PushKind.SKIP
        self.missing -= 1

    def finish(self, rules: SumRules, contributors: int) -> Summed:
        """Merge the rows, once no contribution is `missing`. Raise `Refusal` if a sum overflows."""
        spec, arrived, encoded = rules.info.create.spec, self._arrived, self._encoded
        self._arrived, self._encoded = {}, []
        summed = Summed(rules, self.step, contributors, range(self.index, self.index + 1), PushKind.EMPTY, [])
        if self._skips:
            summed.kind, summed.blocks = PushKind.SKIP, [BlockReply(norm=SKIPPED)]
            return summed
        total, norm = arrived[0] if rules.ranks == 1 else self._merged(rules, arrived), 0.0
        if total.count(None) < len(total):
            if rules.clips:
                norm, summed.squares = _norm_and_squares(rules, total)
            summed.kind, tail = PushKind.GRADIENT, len(rules.plan)
            buffers = cut(encoded or pack(total), spec.block_bytes, head=HEADER_BYTES, tail=tail)
            summed.pieces = [(one, crc32c(one.data[HEADER_BYTES : len(one) - tail])) for one in buffers]
        summed.blocks = [BlockReply(norm=norm)]
        return summed

    def _merged(self, rules: SumRules, arrived: dict[int, Batches]) -> Batches:
        by_leaf = [arrived[leaf] for leaf in range(rules.ranks)]
        by_table = zip(rules.info.create.spec.tables, zip(*by_leaf, strict=True), strict=True)
        total = [merged(table, own) if any(one is not None for one in own) else None for table, own in by_table]
        self._check_finite(rules, total, [math.inf] * len(total), None)
        return total

    def _check_finite(self, rules: SumRules, batches: Batches, limits: Sequence[float], rank: int | None) -> None:
        """Check the rows of a rank, whose limits leave room for the sum, or else the sum if `rank` is None."""
        if not rules.must_be_finite:
            return
        for table, batch, limit in zip(rules.info.create.spec.tables, batches, limits, strict=True):
            if batch is not None and (found := first_invalid_row(batch, limit)) is not None:
                (key, value), source = found, "the sum over all ranks" if rank is None else f"rank {rank}"
                what = f"{value} from {source} in table {table.name!r} at key {key} (step {self.step})"
                raise not_finite(table.name, expected_instead(value, limit), what, rank or 0)


def _norm_and_squares(rules: SumRules, batches: Batches) -> tuple[float, tuple[float, ...]]:
    """Return the norm of the mean gradient, and numbers that add up exactly to its square.

    The squares are computed per hash bucket. Buckets never span groups, so the values do not depend on the number of
    groups (T4 any-number-of-groups).
    """
    pairs = zip(rules.info.create.spec.tables, batches, strict=True)
    means = [norm / rules.info.divisor for table, batch in pairs if batch is not None for norm in norms(table, batch)]
    squares = [mean * mean for mean in means]
    if not all(map(math.isfinite, squares)):
        return SKIPPED, ()
    return math.sqrt(math.fsum(squares)), exact_sum(squares)
