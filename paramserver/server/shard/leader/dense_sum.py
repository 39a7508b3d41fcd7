"""Adds the ranks' gradients for one dense block and step.

Sums are computed in fp32, whatever codec the gradients arrive in. The last addition writes directly into the command's
buffer, so the values are not copied on their way to the log. If the log uses another codec, the sum is encoded into
that buffer once for all replicas.
"""

from __future__ import annotations

import math
import threading

import numpy as np

from paramserver.common.checksum import crc32c
from paramserver.common.errors import Refusal
from paramserver.model.round_buffers import SentBuffers, average
from paramserver.model.spec import Mode
from paramserver.numerics.codecs import LARGEST, Codec, Values, encode, first_beyond, floats, scan
from paramserver.numerics.gradient_codecs import received
from paramserver.numerics.norms import SKIPPED, norm_of
from paramserver.numerics.sum_tree import TreeSum, weighted
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.leader.sum_rules import SumRules
from paramserver.server.shard.leader.summed import expected_instead, not_finite, wrong_crc
from paramserver.server.shard.machine.commands import Buffer
from paramserver.wire.frames import PushKind
from paramserver.wire.runs import BlockReply, Contribution


class DenseSum:
    """Accepts one contribution from each rank, in any order. Only one thread at a time may use an instance."""

    __slots__ = (
        "_buffers",
        "_crc",
        "_last",
        "_tree",
        "absent",
        "alive",
        "block",
        "index",
        "is_buffer",
        "kind",
        "missing",
        "step",
    )

    def __init__(self, rules: SumRules, index: int, step: int) -> None:
        self.alive = True
        """The event loop clears this when the sum is applied or dropped, and then ignores its results."""
        self.index = index
        self.block = rules.info.numbers[index]
        self.step = step
        self.is_buffer = self.block >= rules.info.layout.trained_blocks
        """Whether the block holds state that is not trained, such as BatchNorm statistics."""
        self.missing = rules.ranks
        self.kind = PushKind.EMPTY
        """The kind of the command, as far as the contributions so far decide it."""
        self.absent = -1
        """A bit mask of the tensors for which no rank has sent a value so far. -1 means all tensors."""
        self._tree: TreeSum | None = TreeSum(rules.ranks)
        self._last: tuple[int, Values | None] = 0, None
        """The leaf and the values of the last contribution, which `finish` adds."""
        self._crc: int | None = None
        """The CRC32C of the sum as fp32, if it equals a contribution."""
        self._buffers: dict[int, SentBuffers] = {}

    def checked(self, rules: SumRules, rank: int, block: Contribution) -> Values | None:
        """Return the contribution's values, or None if it has none. Raise `Refusal` if they are invalid."""
        if block.kind is not PushKind.GRADIENT or not (weight := rules.info.weight_of(rank)):
            return None
        limit = rules.dense_limit
        found, known_finite = scan(block.codec, block.payload, limit)
        if found != block.crc:
            raise wrong_crc(rank, self.block, self.step, found, block.crc)
        values = received(block.codec, block.payload, rules.info.elements[self.index])
        if self.is_buffer:
            return values
        is_unchecked = rules.must_be_finite and not known_finite
        if is_unchecked and (first := first_beyond(Codec.FP32, values, largest=limit)) is not None:
            decoded = floats(values)
            raise self._not_finite(rules, decoded, first, rank, expected_instead(decoded[first], limit))
        self._crc = found if rules.ranks == weight == 1 and block.codec is Codec.FP32 else None
        return weighted(values, weight)

    def add(self, rules: SumRules, rank: int, block: Contribution, values: Values | None) -> None:
        """Add the result of `checked`. Once no contribution is `missing`, call `finish` if the kind is GRADIENT."""
        leaf = rules.leaves.get(rank, 0)
        self.missing -= 1
        if self.is_buffer:
            # Normally the lowest rank's buffers are used, as rank 0's are in DistributedDataParallel. A model that
            # trains in rounds averages those of all ranks.
            if values is not None and (not leaf or rules.info.create.spec.mode is Mode.ROUNDS):
                self._buffers[leaf] = SentBuffers(rules.info.weight_of(rank), floats(values), block.absent)
                self.kind, self.absent = PushKind.GRADIENT, self.absent & block.absent
            return
        if values is not None:
            self.absent &= block.absent
        if block.kind is PushKind.SKIP or self._tree is None:
            self.kind, self._tree = PushKind.SKIP, None  # If one rank skips the step, all ranks skip it.
            return
        if values is not None:
            self.kind = PushKind.GRADIENT
        if self.missing:
            self._tree.add(leaf, values)
        else:
            self._last = leaf, values

    def finish(self, rules: SumRules, codec: Codec, place: Buffer) -> BlockReply:
        """Write the sum to `place` in `codec`, and describe it. Raise `Refusal` if it overflows."""
        if self.is_buffer:
            self._write_buffers(rules, place)
            return BlockReply(codec, crc32c(place.data), place.data.toreadonly(), 0.0, self.absent)
        tree, last, self._tree, self._last = self._tree, self._last, None, (0, None)
        assert tree is not None
        total = place.view(FLOAT) if codec is Codec.FP32 else _scratch_block(rules.info.elements[self.index])
        tree.add(*last, total)
        tree.finish(total)
        peak, crc = tree.scan
        may_overflow = rules.must_be_finite and (rules.info.count > 1 or codec is not Codec.FP32)
        if may_overflow and (first := first_beyond(codec, total, peak)) is not None:
            raise self._out_of_range(rules, codec, total, first)
        if codec is not Codec.FP32:
            crc = crc32c(encode(codec, total, place))
        elif crc is None:
            crc = crc32c(place.data) if self._crc is None else self._crc
        norm = norm_of(total) / rules.info.divisor if rules.clips else 0.0
        return BlockReply(codec, crc, place.data.toreadonly(), norm if math.isfinite(norm) else SKIPPED, self.absent)

    def _write_buffers(self, rules: SumRules, place: Buffer) -> None:
        sent, self._buffers = [one for _, one in sorted(self._buffers.items())], {}
        if len(sent) == 1:
            np.copyto(place.view(FLOAT), sent[0].values)
        else:
            place.fill(0)
            average(rules.info.layout, self.block, sent, place.view(FLOAT))

    def _out_of_range(self, rules: SumRules, codec: Codec, total: Flat, first: int) -> Refusal:
        if codec is Codec.FP32 or not np.isfinite(total[first]):
            return self._not_finite(rules, total, first, None, "finite numbers")
        name = codec.name.lower()
        hint = f"scale the loss down, or create the model with another log_codec than {name}, such as bf16"
        return self._not_finite(rules, total, first, None, f"numbers up to {LARGEST[codec]:g} ({name})", hint)

    def _not_finite(
        self, rules: SumRules, values: Flat, first: int, rank: int | None, expected: str, hint: str = ""
    ) -> Refusal:
        """Return the error for an element of a rank's gradient, or of the sum if `rank` is None."""
        layout, source = rules.info.layout, "the sum over all ranks" if rank is None else f"rank {rank}"
        tensor, element = layout.tensor_at(layout.block_slice(self.block).start + first)
        where = f"tensor {tensor!r} element {element} (block {self.block}, step {self.step})"
        return not_finite(tensor, expected, f"{values[first]} from {source} in {where}", rank or 0, hint)


class _Scratch(threading.local):
    block = np.empty(0, FLOAT)


_scratch = _Scratch()


def _scratch_block(elements: int) -> Flat:
    """Return this thread's scratch memory for a sum that has yet to be encoded. The next sum reuses it."""
    if _scratch.block.size < elements:
        _scratch.block = np.empty(elements, FLOAT)
    return _scratch.block[:elements]
