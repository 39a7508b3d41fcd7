"""Encodes the log command that updates the rows of embedding tables (kind 5 in a data group's log).

The merged rows of a step (`wire/table_frames.py`) may exceed one log entry, so they are split into pieces. Each piece
consists of a 128-byte header, its share of the rows, and the step's plan (its hyperparameters). The header is
little-endian and has these fields, by byte offset:

    0 u8 kind   1 u8 format   2 u8 the model has parameter groups   4 u32 piece   8 u64 model   16 u32 generation
    20 u32 block   24 u64 step   32 u64 view   40 u64 contributors   48 u32 count   52 u32 pieces
    56 u32 CRC32C of all rows   60 u32 bytes of the plan   64 f64 norm   72 zeros   127 u8 word index

The bit mask of contributing ranks can be longer than 64 bits. `contributors` holds one 64-bit word of that mask, and
`word index` is that word's position in the mask (`masks.py`).

A step that is skipped or has no rows is logged as an ordinary update of a block with no elements.
"""

from __future__ import annotations

import struct

from paramserver.consensus.core.dataclass import dataclass
from paramserver.numerics.norms import NO_NORM, is_norm
from paramserver.server.shard.machine.commands import FORMAT, HEADER_BYTES, GroupedFields, UpdateBlock
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.masks import WORD_BITS, to_word
from paramserver.wire.frames import PushKind
from paramserver.wire.table_frames import Bytes

ROWS = 5
_HEADER = struct.Struct("<BB?xIQIIQQQIIIId55xB")


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateRows(UpdateBlock):
    """One of the `pieces` commands that together advance a group's rows by one step (T2 whole-steps)."""

    piece: int
    pieces: int
    checksum: int
    """The CRC32C of the rows of all pieces. It distinguishes the pieces of two attempts at the same step."""
    plan: bytes = b""
    norm: float = NO_NORM
    rows: Bytes = b""

    @property
    def update_id(self) -> tuple[int, ...]:
        """A value that is equal for all pieces of one update."""
        return self.step, self.view, self.contributors, self.pieces, self.checksum


def header(command: UpdateRows) -> bytes:
    contributors, word = to_word(command.contributors)
    return _HEADER.pack(
        ROWS,
        FORMAT,
        command.grouped is not None,
        command.piece,
        command.model,
        command.generation,
        command.block,
        command.step,
        command.view,
        contributors,
        command.count,
        command.pieces,
        command.checksum,
        len(command.plan),
        command.norm,
        word,
    )


def encode_rows(command: UpdateRows) -> bytes:
    return b"".join((header(command), command.rows, command.plan))


def decode_rows(payload: Bytes) -> UpdateRows:
    """Decode a command. Its rows refer to `payload` and are not copied. Raises `MalformedCommand`."""
    if len(payload) < HEADER_BYTES or payload[1] != FORMAT:
        raise MalformedCommand(f"{len(payload)} bytes are not an update of rows in format {FORMAT}")
    _, _, grouped, piece, model, generation, block, step, view, *rest = _HEADER.unpack_from(payload)
    contributors, count, pieces, checksum, plan_bytes, norm, word = rest
    end = len(payload) - plan_bytes
    if end < HEADER_BYTES or piece >= pieces or not is_norm(norm):
        raise MalformedCommand(f"piece {piece} of {pieces} with the norm {norm} and a plan of {plan_bytes} bytes")
    plan = bytes(payload[end:])
    return UpdateRows(
        model=model,
        generation=generation,
        view=view,
        block=block,
        step=step,
        kind=PushKind.GRADIENT,
        contributors=contributors << WORD_BITS * word,
        count=count,
        elements=0,
        grouped=GroupedFields(plan, norm=norm) if grouped else None,
        piece=piece,
        pieces=pieces,
        checksum=checksum,
        plan=plan,
        norm=norm,
        rows=memoryview(payload)[HEADER_BYTES:end],
    )
