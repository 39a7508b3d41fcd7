"""Keeps a copy of the weights and optimizer state on the worker, and updates it from the gradient sums.

With clipping by the global norm, the servers cannot compute new weights until the last gradient arrives. Each block's
gradient sum over all ranks is available earlier, so the leaders return the sums during the backward pass. Their
acknowledgements then carry a digest (a hash of the block's new state) instead of weights.

The worker runs the same update as the servers, and uses the result only if the digests match (S20 checked-copies).
Otherwise it pulls the block and its optimizer state. The same fallback applies if the worker has restarted, if a sum
was lost, or if the servers recomputed a sum.

Each stream may pass its blocks to a `LocalStep` from another thread. If it repeats `applied`, the block is pulled.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import TypeAlias

import numpy as np
import numpy.typing as npt

from paramserver.common.checksum import block_digest, crc32c
from paramserver.errors import Gone, InvalidArgument
from paramserver.model import grouped_update
from paramserver.model.layout import Layout
from paramserver.model.plan import decode_plan
from paramserver.model.spec import Mode, ModelSpec
from paramserver.numerics.codecs import Codec, Values, encode, floats, piece, received
from paramserver.numerics.norms import SKIPPED
from paramserver.numerics.optimizers.interface import Update
from paramserver.numerics.types import FLOAT, Flat
from paramserver.wire.runs import BlockReply, Reply
from paramserver.worker.pull.blocks import ChecksumMismatch, put_block
from paramserver.worker.pull.destination import HeldBlocks
from paramserver.worker.pull.puller import Puller, PullTarget

log = logging.getLogger("paramserver")

Array: TypeAlias = npt.NDArray[np.float32]

PULLED_STEPS_MAX = 5
"""If the local update of a step fails, the worker pulls the result instead. It logs a warning after this many
consecutive steps have failed, because a restart or a failover would not explain so many.
"""


@dataclass(frozen=True, slots=True)
class BlockState:
    version: int
    weights: Flat
    slots: tuple[Flat, ...]
    scalars: tuple[float, ...]

    def digest(self) -> bytes:
        return block_digest(self.version, (one.data.cast("B") for one in (self.weights, *self.slots)), self.scalars)


@dataclass(frozen=True, slots=True)
class ReturnedSum:
    """The gradient sum of one block.

    `values` is None if the step is skipped or no rank had a gradient. Bit n of `absent` is set if no rank had a value
    for the block's n-th tensor.
    """

    values: Values | None
    divisor: int
    absent: int
    skipped: bool


def check_local_update(spec: ModelSpec, local_update: object) -> None:
    """Raise InvalidArgument unless `local_update` is a bool that the model's mode supports."""
    if not isinstance(local_update, bool):
        raise InvalidArgument(f"local_update {local_update!r}", "expected True or False")
    if local_update and spec.mode not in (Mode.FIXED, Mode.ELASTIC):
        raise InvalidArgument(
            f"local_update=True needs synchronous training, and model {spec.name!r} has the mode {spec.mode.name}",
            "leave it out",
        )


def mean_gradients(layout: Layout, sums: Mapping[int, ReturnedSum]) -> Iterator[tuple[str, Array]]:
    """Yield the name and unclipped mean gradient of each tensor for which some rank sent a gradient.

    Each array is overwritten by the next. Nothing is yielded if a sum is missing or the step is skipped.
    """
    if any(block not in sums or sums[block].skipped for block in range(layout.trained_blocks)):
        return
    trained = [tensor for tensor in layout.spec.tensors if not tensor.buffer]
    scratch = np.empty(max((tensor.elements for tensor in trained), default=0), FLOAT)
    for position, tensor in enumerate(trained):
        place, mean, given = layout.tensor_slice(position), scratch[: tensor.elements], False
        for block in layout.blocks_of(place):
            total, bounds = sums[block], layout.block_slice(block)
            low, high = max(place.start, bounds.start), min(place.stop, bounds.stop)
            out = mean[low - place.start : high - place.start]
            if total.values is None or total.absent >> layout.tensors_in(block).index(position) & 1:
                out.fill(0)
            else:
                part = piece(total.values, slice(low - bounds.start, high - bounds.start), out)
                np.divide(part, np.float32(total.divisor), out=out)
                given = True
        if given:
            yield tensor.name, mean.reshape(tensor.shape)


class LocalCopy:
    """The worker's copy of one model's weights and optimizer state. `puller` must use the float32 codec."""

    def __init__(self, layout: Layout, puller: Puller) -> None:
        self.layout = layout
        self.puller = puller
        self.blocks: dict[int, BlockState] = {}
        """The blocks whose state is known to equal the servers'."""
        self.pulled_steps = 0
        """The number of consecutive steps, up to the last one, that needed a pull."""

    def begin(self, step: int, plan: bytes, target: Values | HeldBlocks | None, codec: Codec) -> LocalStep:
        return LocalStep(self, step, plan, target, codec)


class LocalStep:
    """Applies one step to a `LocalCopy`. It also writes the new weights to `target`, rounded to `codec`."""

    def __init__(
        self, copy: LocalCopy, step: int, plan: bytes, target: Values | HeldBlocks | None, codec: Codec
    ) -> None:
        self._copy = copy
        self._layout = copy.layout
        self._step = step
        self._plan = plan
        self._target = target
        self._codec = codec
        self._sums: dict[int, ReturnedSum] = {}
        self._awaited = set(range(copy.layout.trained_blocks))
        self._unverified: dict[int, bytes] = {}
        """The acknowledged blocks whose local state does not match the servers' yet, each with the digest that the
        servers reported. These blocks must be pulled.
        """
        self._pulled = False
        self.when_returned: Callable[[], object] = lambda: None
        """Called on any thread when `has_returned` becomes true."""

    @property
    def has_returned(self) -> bool:
        """Whether no more sums are expected. For every block of trainable tensors, either the sum has arrived or the
        servers have applied the step without returning it.
        """
        return not self._awaited

    def summed(self, block: int, summed: BlockReply, divisor: int) -> None:
        """Store a returned sum, replacing any earlier sum of that block. Raises ChecksumMismatch."""
        values = None
        if len(summed.payload):
            if crc32c(summed.payload) != summed.crc:
                raise ChecksumMismatch(f"the sum of block {block} arrived corrupted", "it is requested again")
            values = received(summed.codec, summed.payload, self._layout.block_elements(block))
        self._sums[block] = ReturnedSum(values, divisor, summed.absent, summed.norm == SKIPPED)
        self._arrived(block)

    def _arrived(self, block: int) -> None:
        self._awaited.discard(block)
        if not self._awaited:
            self.when_returned()

    def sums(self) -> dict[int, ReturnedSum]:
        """Return the sums that have arrived but are not yet applied, by block."""
        return dict(self._sums)

    def leave_out(self, block: int) -> None:
        """Keep no copy of an acknowledged block that holds only frozen tensors."""
        self._copy.blocks.pop(block, None)
        self._sums.pop(block, None)
        self._arrived(block)

    def applied(self, block: int, arrived: BlockReply, reply: Reply) -> bool:
        """Update an acknowledged block. Returns False if the block must be pulled instead."""
        before, total = self._copy.blocks.pop(block, None), self._sums.pop(block, None)
        self._arrived(block)
        self._unverified[block] = arrived.digest
        if before is None or before.version != self._step or total is None:
            return False
        return self._accept(block, self._updated(block, before, total, arrived.norm, reply))

    def _updated(self, block: int, before: BlockState, total: ReturnedSum, norm: float, reply: Reply) -> BlockState:
        """Return the block's new state, computed as in `Shard.update` and `Shard.pass_over`.

        The optimizer arrays of `before` are overwritten.
        """
        layout, spec = self._layout, self._layout.spec
        if total.values is None or (norm == SKIPPED and not layout.holds_buffers(block)):
            scalars = grouped_update.with_norm(spec, before.scalars, norm)
            return BlockState(reply.version, before.weights, before.slots, scalars)
        update = Update(
            weights=before.weights,
            gradient=total.values,
            count=total.divisor,
            slots=before.slots,
            scalars=before.scalars,
            out=np.empty(before.weights.size, FLOAT),
            slots_out=before.slots,
            learning_rate=reply.learning_rate,
        )
        with np.errstate(all="ignore"):
            plan = decode_plan(self._plan, spec)
            scalars = grouped_update.update_block(layout, block, update, plan, total.absent, norm)
        return BlockState(reply.version, update.out, before.slots, scalars)

    def _accept(self, block: int, state: BlockState) -> bool:
        if state.digest() != self._unverified[block]:
            return False
        del self._unverified[block]
        self._copy.blocks[block] = state
        if self._target is not None:
            codec = Codec.FP32 if self._layout.holds_buffers(block) else self._codec
            put_block(block, encode(codec, state.weights), self._layout, self._target, codec)
        return True

    async def restore(self, missing: Collection[int]) -> list[int]:
        """Pull these acknowledged blocks with their optimizer state, and return the blocks that still lack weights.

        A block still lacks weights if it was passed to `leave_out`, or if the other ranks of an elastic model have
        already updated it again.
        """
        layout, version = self._layout, self._step + 1
        blocks = [block for block in missing if block in self._unverified]
        self._pulled = bool(blocks)
        trained = [block for block in blocks if not layout.holds_buffers(block)]
        weights, slots = HeldBlocks(), [HeldBlocks() for _ in layout.spec.optimizer.slots]
        pull = self._copy.puller.pull
        try:
            found = await pull(PullTarget(version, current=True), weights, blocks)
            for part, slot in enumerate(slots, 1):
                await pull(PullTarget(version, part=part, current=True), slot, trained)
        except Gone:
            return list(missing)
        left = [block for block in missing if block not in self._unverified]
        for block in blocks:
            own = () if layout.holds_buffers(block) else tuple(floats(one.blocks.pop(block)).copy() for one in slots)
            if not self._accept(block, BlockState(version, floats(weights.blocks[block]), own, found[block].scalars)):
                left.append(block)
        return left

    def finish(self) -> None:
        """Finish the step, and warn if too many consecutive steps have needed a pull."""
        self._copy.pulled_steps = self._copy.pulled_steps + 1 if self._pulled else 0
        if self._copy.pulled_steps == PULLED_STEPS_MAX:
            log.warning(
                "model %r: the local update did not match the servers' in %d consecutive steps, so this worker "
                "downloads the optimizer state in each; results are correct, but local_update=False would be faster. "
                "Check whether a library makes this process flush subnormal numbers to zero",
                self._layout.spec.name,
                PULLED_STEPS_MAX,
            )
