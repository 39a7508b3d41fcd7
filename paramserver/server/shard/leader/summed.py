"""Defines what adding a run produces: complete sums that become log commands, and failures."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from paramserver.common.checksum import crc32c, joined_crc32c
from paramserver.common.errors import Reason, Refusal
from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.norms import NO_NORM, SKIPPED
from paramserver.server.shard.leader.sum_rules import SumRules
from paramserver.server.shard.machine.commands import (
    HEADER_BYTES,
    Buffer,
    GroupedFields,
    UpdateBlock,
    encode_update,
    entry_crc,
)
from paramserver.server.shard.machine.tables.commands import UpdateRows, header
from paramserver.wire.frames import PushKind
from paramserver.wire.runs import BlockReply


class SumCommand(NamedTuple):
    """An encoded command, with its CRC32C."""

    payload: memoryview
    crc: int


@dataclass(frozen=True, slots=True)
class SumFailure:
    """The sums of the blocks at `indexes` overflowed float32 or the log's codec."""

    indexes: range
    refusal: Refusal


@dataclass(slots=True, eq=False)
class Summed:
    """The complete sums of consecutive blocks. Their command still lacks its header, which needs the step's norm."""

    rules: SumRules
    step: int
    contributors: int
    indexes: range
    kind: PushKind
    blocks: list[BlockReply]
    """What SUMMED reports for each block. The payloads are views of `buffer`. A norm is 0 unless the step clips."""
    buffer: Buffer | None = None
    absent: int = 0
    """The absent tensors of all blocks, as the command has them."""
    pieces: Sequence[tuple[Buffer, int]] = ()
    """For rows, each command without its header, and the CRC32C of its rows."""
    squares: tuple[float, ...] = ()
    """For rows, partial sums of squares whose exact total is the square of the norm."""

    def commands(self, norm: float = NO_NORM, *, staged: bool = False) -> list[SumCommand]:
        """Write the headers and return the finished commands, which may be logged in any order. Call this only once.

        `norm` is the norm of the model's entire gradient. A `staged` command stores the sums without applying them.
        """
        if self.pieces and norm != SKIPPED:
            return self._row_commands(norm)
        info, first, kind, buffer = self.rules.info, self.indexes.start, self.kind, self.buffer
        create, block = info.create, info.block_at(first)
        if kind is PushKind.SKIP and norm == NO_NORM:
            norm = SKIPPED
        grouped = grouped_fields(self.rules, self.absent, norm)
        if norm == SKIPPED and not info.layout.trained_blocks <= block < info.layout.blocks:
            kind, buffer = PushKind.SKIP, None  # Buffers take their new values even in a skipped step.
        command = UpdateBlock(
            model=create.model,
            generation=create.generation,
            view=info.view.number,
            block=block,
            blocks=len(self.indexes),
            step=self.step,
            kind=kind,
            contributors=self.contributors,
            count=info.count,
            elements=info.starts[self.indexes.stop] - info.starts[first],
            codec=info.codec_of(block, create.spec.log_codec),
            grouped=grouped,
            staged=staged,
        )
        payload = encode_update(command, buffer)
        if buffer is None:
            return [SumCommand(payload, crc32c(payload))]
        return [SumCommand(payload, entry_crc(payload, [(one.crc, len(one.payload)) for one in self.blocks]))]

    def _row_commands(self, norm: float) -> list[SumCommand]:
        info, plan, pieces = self.rules.info, self.rules.plan, self.pieces
        checksum = pieces[0][1]
        for buffer, crc in pieces[1:]:
            checksum = joined_crc32c(checksum, crc, len(buffer) - HEADER_BYTES - len(plan))
        commands = []
        for number, (buffer, crc) in enumerate(pieces):
            command = UpdateRows(
                model=info.create.model,
                generation=info.create.generation,
                view=info.view.number,
                block=info.block_at(self.indexes.start),
                step=self.step,
                kind=PushKind.GRADIENT,
                contributors=self.contributors,
                count=info.count,
                elements=0,
                grouped=grouped_fields(self.rules, 0),
                piece=number,
                pieces=len(pieces),
                checksum=checksum,
                plan=plan,
                norm=norm,
            )
            end = len(buffer) - len(plan)
            buffer.data[:HEADER_BYTES], buffer.data[end:] = header(command), plan
            buffer.flags.writeable = False
            commands.append(SumCommand(buffer.data, entry_crc(buffer.data, [(crc, end - HEADER_BYTES)])))
        return commands


def grouped_fields(rules: SumRules, absent: int, norm: float = NO_NORM) -> GroupedFields | None:
    """Return the additional fields of a command, or None if it needs none."""
    if rules.logs_plan:
        return GroupedFields(rules.plan, absent, norm)
    return GroupedFields(absent=absent) if absent else None


def expected_instead(value: float, limit: float) -> str:
    """Describe the valid gradients, for the error about a `value` that is not finite or exceeds `limit`."""
    return f"numbers up to {limit:g}, which do not overflow the optimizer" if math.isfinite(value) else "finite numbers"


def not_finite(field: str, expected: str, received: str, rank: int, hint: str = "") -> Refusal:
    return Refusal(
        Reason.NON_FINITE,
        f"gradient: expected {expected}, received {received}",
        field=field,
        expected=expected,
        received=received,
        hint=hint or "check the loss; a worker may skip the whole step, or the model's policy may allow it",
        rank=rank,
    )


def wrong_crc(rank: int, block: int, step: int, found: int, announced: int) -> Refusal:
    """Return the error for a corrupt payload. This end-to-end check catches what TCP's weak checksum misses."""
    return Refusal(
        Reason.CHECKSUM,
        f"block {block} of step {step}: the payload's CRC32C is {found:#010x}, the header says {announced:#010x}",
        field="crc",
        expected=f"{found:#010x}",
        received=f"{announced:#010x}",
        rank=rank,
    )
