"""Adds the ranks' gradients for one block and step, and builds the log command from the sum.

Only the sum thread uses an `OpenSum`, except that the event loop sets `abandoned` and `info`. The finished
`HeaderlessSum` passes to the event loop.

Sums are computed in fp32, whatever codec the gradients arrive in. The last addition writes directly into the command's
buffer, so the values are not copied on their way to the log. If the log uses another codec, the sum is encoded into
that buffer once for all replicas. The command's CRC is also computed once, here.
"""

from __future__ import annotations

import math
import operator
import threading
from dataclasses import field, replace
from functools import reduce

import numpy as np

from paramserver.common.checksum import crc32c, joined_crc32c
from paramserver.common.errors import Reason, Refusal, invalid
from paramserver.consensus.core.dataclass import dataclass
from paramserver.consensus.core.errors import InvariantViolated
from paramserver.model.gradient_limits import dense_limit
from paramserver.model.plan import decode_plan
from paramserver.model.round_buffers import SentBuffers, average
from paramserver.model.spec import Mode
from paramserver.numerics.codecs import (
    LARGEST,
    Codec,
    Values,
    encode,
    first_beyond,
    floats,
    payload_bytes,
    scan,
)
from paramserver.numerics.gradient_codecs import check_size, received
from paramserver.numerics.norms import NO_NORM, SKIPPED, norm_of
from paramserver.numerics.sum_tree import TreeSum, weighted
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.machine.commands import (
    HEADER_BYTES,
    Buffer,
    GroupedFields,
    UpdateBlock,
    encode_update,
    new_buffer,
)
from paramserver.server.shard.machine.encodings import EncodedBlock
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.wire.frames import PushFrame, PushKind


@dataclass(frozen=True, slots=True)
class SumCommand:
    """The encoded command for a complete sum, with its CRC32C.

    `more` holds the remaining commands of an update that is too large for one log entry. They may be logged in any
    order.
    """

    payload: memoryview
    crc: int
    more: tuple[SumCommand, ...] = ()


@dataclass(frozen=True, slots=True)
class HeaderlessSum:
    """A complete sum whose command still lacks its header.

    `body_crc` is the CRC32C of the bytes after the header. If the step uses gradient clipping, `norm` is the norm of
    the block's mean gradient. If the step must be skipped, `norm` is SKIPPED.
    """

    command: UpdateBlock
    buffer: Buffer | None
    body_crc: int
    norm: float
    holds_buffers: bool
    squares: tuple[float, ...] = ()
    """Partial sums of squares whose exact total is the square of `norm`. The tuple may be empty."""
    values: EncodedBlock | None = field(default=None, kw_only=True)
    """The sum's bytes within `buffer`. They are sent to ranks that update their own copy of the model."""

    def staged(self) -> SumCommand:
        """Return a command that stores the sum without applying it. Call this instead of `complete`."""
        return replace(self, command=replace(self.command, staged=True)).complete()

    def complete(self, norm: float = NO_NORM) -> SumCommand:
        """Write the header and return the finished command.

        `norm` is the norm of the model's entire gradient. Call this only once. It does not read the sum's values.
        """
        command, buffer = self.command, self.buffer
        if command.grouped is not None:
            if command.kind is PushKind.SKIP and norm == NO_NORM:
                norm = SKIPPED
            command = replace(command, grouped=replace(command.grouped, norm=norm))
        if norm == SKIPPED and not self.holds_buffers:
            command, buffer = replace(command, kind=PushKind.SKIP), None
        payload = encode_update(command, buffer)
        if buffer is None:
            return SumCommand(payload, crc32c(payload))
        header_crc = crc32c(payload[:HEADER_BYTES])
        return SumCommand(payload, joined_crc32c(header_crc, self.body_crc, len(payload) - HEADER_BYTES))


@dataclass(frozen=True, slots=True)
class SumFailure:
    """A rejected contribution of `rank`. If `rank` is None, the sum overflowed float32 or the log's codec."""

    rank: int | None
    refusal: Refusal


class OpenSum:
    """Accepts one contribution from each of the model's current ranks, in any order."""

    def __init__(self, info: ShardInfo, block: int, step: int, plan: bytes = b"", *, clips: bool = False) -> None:
        """`plan` holds the hyperparameters that all contributions share. `clips` is true if the norm is needed."""
        self.abandoned = False
        self._plan = plan
        self._clips = clips
        self._holds_buffers = info.layout.holds_buffers(block)
        self._absent = -1
        """A bit mask of the tensors for which no rank has sent a value so far. -1 means all tensors."""
        self._buffers: dict[int, SentBuffers] = {}
        self.info = info
        """The shard's metadata. When a new worker takes over a rank, the model's set of ranks stays the same. An
        incomplete sum can then continue, and the event loop replaces this attribute with the new metadata.
        """
        self._block = block
        self._step = step
        self._leaves = {rank: leaf for leaf, rank in enumerate(info.members)}
        """Each rank's leaf in the sum tree. Leaves are numbered without gaps. For example, ranks 0, 2 and 5 get leaves
        0, 1 and 2, so their sum is bit-identical to the sum in a model with three ranks.
        """
        self._ranks = len(info.members)
        self._elements = info.layout.block_elements(block)
        self._codec = info.codec_of(block, info.create.spec.log_codec)
        self._tree: TreeSum | None = TreeSum(self._ranks)
        self._arrived = 0

    @staticmethod
    def check(info: ShardInfo, frame: PushFrame) -> None:
        """Raise `Refusal` if the frame is not a well-formed gradient for its block."""
        if frame.more:
            raise invalid("more", "a block in one frame", "a frame that is continued")
        check_size(frame.codec, len(frame.payload), info.layout.block_elements(frame.block))

    @staticmethod
    def window_bytes(info: ShardInfo, block: int) -> int:
        """Return the memory for one contribution. Sums are float32, whatever codec the contribution uses."""
        return 4 * info.layout.block_elements(block)

    @classmethod
    def alone(cls, info: ShardInfo, rank: int, frame: PushFrame) -> SumCommand | SumFailure:
        """Return the command for an asynchronous push. `rank` is the only member of `info`."""
        return completed(cls(info, frame.block, frame.step, frame.plan).take(rank, frame))

    def take(self, rank: int, frame: PushFrame) -> HeaderlessSum | SumFailure | None:
        """Add a rank's contribution. Return None if other contributions are missing or the sum was abandoned."""
        if self.abandoned:
            return None
        with np.errstate(all="ignore"):
            return self._take(rank, frame)

    def _take(self, rank: int, frame: PushFrame) -> HeaderlessSum | SumFailure | None:
        try:
            values = self._checked(rank, frame)
        except Refusal as refusal:
            return SumFailure(rank, refusal)
        self._arrived += 1
        last = self._arrived == self._ranks
        if self._holds_buffers:
            return self._take_buffers(rank, frame, values, last)
        if values is not None:
            values = weighted(values, self.info.weight_of(rank))
            self._absent &= frame.absent
        if frame.kind is PushKind.SKIP:
            self._tree = None  # If one rank skips the step, all ranks skip it, so the partial sum is discarded.
        if self._tree is None:
            return self._command(PushKind.SKIP) if last else None
        if not last:
            self._tree.add(self._leaves[rank], values)
            return None
        buffer, place = self._new_buffer()
        out = place.view(FLOAT) if self._codec is Codec.FP32 else _block(self._elements)
        self._tree.add(self._leaves[rank], values, out)
        if self._tree.empty:
            return self._command(PushKind.EMPTY)
        self._tree.finish(out)
        (peak, crc), self._tree = self._tree.scan, None
        if self._overflows(out, peak):
            return SumFailure(None, self._out_of_range(out))
        if self._codec is not Codec.FP32:
            encode(self._codec, out, place)
        # With a single rank the sum equals the frame's payload, so the frame's CRC can be reused.
        if self._ranks == 1 and frame.codec is Codec.FP32 and self.info.weight_of(rank) == 1:
            crc = frame.crc
        if self._codec is not Codec.FP32:
            crc = None
        norm = norm_of(out) / self.info.divisor if self._clips else 0.0
        return self._command(PushKind.GRADIENT, buffer, crc, norm)

    def _take_buffers(self, rank: int, frame: PushFrame, values: Values | None, last: bool) -> HeaderlessSum | None:
        """Accept a block of buffers (state that is not trained, such as BatchNorm statistics).

        Normally the lowest rank's values are used, as rank 0's are in DistributedDataParallel. A model that trains in
        rounds averages the values of all ranks.
        """
        info = self.info
        if values is not None and (info.create.spec.mode is Mode.ROUNDS or rank == info.members[0]):
            self._buffers[rank] = SentBuffers(info.weight_of(rank), floats(values), frame.absent)
        if not last:
            return None
        sent, self._buffers = [one for _, one in sorted(self._buffers.items())], {}
        if not sent:
            return self._command(PushKind.EMPTY)
        self._absent = reduce(operator.and_, (one.absent for one in sent))
        buffer, place = self._new_buffer()
        if len(sent) == 1:
            np.copyto(place.view(FLOAT), sent[0].values)
        else:
            place.fill(0)
            average(info.layout, self._block, sent, place.view(FLOAT))
        return self._command(PushKind.GRADIENT, buffer)

    def _new_buffer(self) -> tuple[Buffer, Buffer]:
        grouped = self._grouped(PushKind.GRADIENT)
        return new_buffer(self._elements, self._codec, b"" if grouped is None else grouped.trailer)

    def _grouped(self, kind: PushKind) -> GroupedFields | None:
        if self.info.create.spec.param_groups:
            return GroupedFields(self._plan, max(self._absent, 0))
        return GroupedFields(absent=self._absent) if kind is PushKind.GRADIENT and self._absent > 0 else None

    def _overflows(self, total: Flat, peak: float) -> bool:
        """Return whether the sum must be rejected because it is not finite or would overflow the log's codec."""
        if self._allowed or (self.info.count == 1 and self._codec is Codec.FP32):
            return False
        return first_beyond(self._codec, total, peak) is not None

    def _checked(self, rank: int, frame: PushFrame) -> Values | None:
        if frame.kind is not PushKind.GRADIENT or not self.info.weight_of(rank):
            return None
        limit = dense_limit(self.info.create.spec, clipping_norm(self.info, self._plan) if self._clips else None)
        found, known_finite = scan(frame.codec, frame.payload, limit)
        check_crc(rank, frame, found)
        values = received(frame.codec, frame.payload, self._elements)
        if self._allowed or known_finite or (first := first_beyond(Codec.FP32, values, largest=limit)) is None:
            return values
        decoded = floats(values)
        raise self._non_finite(decoded, first, f"rank {rank}", rank, expected_instead(decoded[first], limit))

    @property
    def _allowed(self) -> bool:
        return not self.info.must_be_finite(self._block)

    def _out_of_range(self, total: Flat) -> Refusal:
        first = first_beyond(self._codec, total) or 0
        if self._codec is Codec.FP32 or not np.isfinite(total[first]):
            return self._non_finite(total, first, "the sum over all ranks", 0)
        name, largest = self._codec.name.lower(), LARGEST[self._codec]
        hint = f"scale the loss down, or create the model with another log_codec than {name}, such as bf16"
        return self._non_finite(total, first, "the sum over all ranks", 0, f"numbers up to {largest:g} ({name})", hint)

    def _non_finite(
        self,
        values: Flat,
        first: int,
        who: str,
        rank: int,
        expected: str = "finite numbers",
        hint: str = "check the loss; a worker may skip the whole step, or the model's policy may allow it",
    ) -> Refusal:
        layout = self.info.layout
        tensor, place = layout.tensor_at(layout.block_slice(self._block).start + first)
        what = (
            f"{values[first]} from {who} in tensor {tensor!r} element {place} (block {self._block}, step {self._step})"
        )
        return Refusal(
            Reason.NON_FINITE,
            f"gradient: expected {expected}, received {what}",
            field=tensor,
            expected=expected,
            received=what,
            hint=hint,
            rank=rank,
        )

    def _command(
        self, kind: PushKind, buffer: Buffer | None = None, crc: int | None = None, norm: float = 0.0
    ) -> HeaderlessSum:
        """Build the finished sum. `crc` is the CRC32C of the values in `buffer`, if it is already known."""
        info = self.info
        command = UpdateBlock(
            model=info.create.model,
            generation=info.create.generation,
            view=info.view.number,
            block=self._block,
            step=self._step,
            kind=kind,
            contributors=info.contributors,
            count=info.count,
            elements=self._elements,
            codec=self._codec,
            grouped=self._grouped(kind),
        )
        self._tree = None
        values, body_crc = None, 0
        if buffer is not None:
            end = HEADER_BYTES + payload_bytes(self._codec, self._elements)
            payload = buffer.data[HEADER_BYTES:end].toreadonly()
            values = EncodedBlock(self._codec, payload, crc32c(payload) if crc is None else crc)
            body_crc = crc32c(buffer.data[end:], values.crc)  # Extend the CRC of the values over the trailer.
        if kind is PushKind.SKIP or not math.isfinite(norm):
            norm = SKIPPED
        return HeaderlessSum(command, buffer, body_crc, norm, self._holds_buffers, values=values)


def completed(outcome: HeaderlessSum | SumFailure | None) -> SumCommand | SumFailure:
    """Return the command of a sum that needed only one contribution, or the reason why it was rejected."""
    if outcome is None:
        raise InvariantViolated("the sum of one rank waits for another contribution")
    return outcome if isinstance(outcome, SumFailure) else outcome.complete()


def clipping_norm(info: ShardInfo, plan: bytes) -> float | None:
    return decode_plan(plan, info.create.spec).max_grad_norm


def expected_instead(value: float, limit: float) -> str:
    """Describe the valid gradients, for the error about a `value` that is not finite or exceeds `limit`."""
    return f"numbers up to {limit:g}, which do not overflow the optimizer" if math.isfinite(value) else "finite numbers"


def check_crc(rank: int, frame: PushFrame, found: int) -> None:
    """Raise `Refusal` if the computed CRC `found` differs from the frame's CRC.

    This end-to-end check catches corruption that TCP's weak checksum misses.
    """
    if found != frame.crc:
        raise Refusal(
            Reason.CHECKSUM,
            f"block {frame.block} of step {frame.step}: the payload's CRC32C is {found:#010x}, "
            f"the header says {frame.crc:#010x}",
            field="crc",
            expected=f"{found:#010x}",
            received=f"{frame.crc:#010x}",
            rank=rank,
        )


class _Scratch(threading.local):
    block = np.empty(0, FLOAT)


_scratch = _Scratch()


def _block(elements: int) -> Flat:
    """Return this thread's scratch memory for a sum that has yet to be encoded. The next sum reuses it."""
    if _scratch.block.size < elements:
        _scratch.block = np.empty(elements, FLOAT)
    return _scratch.block[:elements]
