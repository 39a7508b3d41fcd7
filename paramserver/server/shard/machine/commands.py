"""Defines the commands in a data group's log, and their binary encoding.

Byte 0 is the command's kind, and byte 1 is the format version. All numbers are little-endian.

Kinds 1 (update) and 2 (initial values) have a 128-byte header, followed by the block's values. The leader can therefore
compute a sum directly in the command's buffer. Sums use the model's log codec, and initial values are always fp32. The
header has these fields, by byte offset:

    0 u8 kind   1 u8 format   2 u8 what (gradient, skip, empty)   3 u8 codec   4 u32 flags (bit 0: learning rate given)
    8 u64 model   16 u32 generation   20 u32 block   24 u64 step   32 u64 view   40 u64 initialization epoch
    48 u64 contributors (bit r: rank r)   56 u32 count   60 u32 elements   64 f32 learning rate   68 zeros
    84 u16 further blocks of an update   86 zeros
    127 u8 which 64-bit word of the contributors' mask is stored at offset 48 (`masks.py`)   128 values

An update covers a run of blocks that are consecutive in the shard (`runs.py`).

The contributors are a bit mask of the ranks whose gradients are in the sum. The header has room for only 64 bits of
that mask, and byte 127 tells which 64 bits these are.

Kind 3 holds values that are loaded from a checkpoint. It extends kind 2 with a u32 part at offset 68 (0 for the
weights, n for the optimizer's n-th array), a u32 count of the block's optimizer scalars at 72, and the f64 scalars from
80. If there are more than six scalars, as with parameter groups, all of them follow the values instead.

Kind 4 is an update of a model with parameter groups. It extends kind 1 with an f64 norm at offset 68, the u32 size of
the plan at 76, and the u32 size of the mask of absent tensors at 80. The plan and the mask follow the values.
A model without groups uses kind 4 only for a gradient with absent tensors, and then has neither a plan nor a norm.

Kind 5 updates the rows of tables (`server/shard/machine/tables/commands.py`).

Kinds 6 and 7 are "staged" updates, with the same layouts as kinds 1 and 4. Replicas store a staged sum without applying
it. A later `ApplyStaged` command supplies the gradient's norm and applies the sum.

Every other command consists of the first two bytes and a protobuf `ShardCommand`.

For every command, `decode(encode(c)) == c`. Decoding checks all ranges and raises only `MalformedCommand`.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Sequence
from dataclasses import field, replace
from typing import Annotated, Any, TypeAlias

import numpy as np
import numpy.typing as npt
from google.protobuf.message import DecodeError

from paramserver.common.checksum import crc32c, joined_crc32c
from paramserver.common.errors import Refusal
from paramserver.consensus.buffers import payload_buffer
from paramserver.consensus.core.dataclass import dataclass
from paramserver.model.spec import STEP_MAX, ModelSpec
from paramserver.numerics import codecs
from paramserver.numerics.codecs import Codec, Encoded, Values
from paramserver.numerics.norms import NO_NORM, is_norm
from paramserver.numerics.types import BLOCK_BYTES_MAX, FLOAT, Flat
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.masks import WORD_BITS, to_word
from paramserver.server.shard.machine.rank_values import AddGathered, PutState
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.frames import SCALARS_MAX, PushKind, mask_bytes
from paramserver.wire.messages import ProtoName, build, fill, read
from paramserver.wire.protos import RankView, shared_spec_proto, spec_from_proto

UPDATE, INITIAL, LOADED, GROUPED, OTHER = 1, 2, 3, 4, 0x10
STAGED, STAGED_GROUPED = 6, 7
_UPDATE_KINDS = ((UPDATE, GROUPED), (STAGED, STAGED_GROUPED))
"""The kinds of updates, indexed by whether the sum is staged and then by whether the model has parameter groups."""
UPDATES = (UPDATE, GROUPED, STAGED, STAGED_GROUPED)
FORMAT = 1
HEADER_BYTES = 128
RUN_BYTES_MAX = 4 << 20
"""The maximum size of the weights that one update changes."""
_JOINED_FROM_BYTES = 128 << 10
"""Below this size, reading the values again is faster than joining two CRCs."""
_HEADER = struct.Struct("<BBBBIQIIQQQQIIf16xH41xB")
_CODECS = {codec.value: codec for codec in Codec}
_CONTENTS = {kind.value: kind for kind in (PushKind.GRADIENT, PushKind.SKIP, PushKind.EMPTY)}
_RATE_GIVEN = 1
_PART = struct.Struct("<II")
_PART_AT, _SCALARS_AT = 68, 80
_HEADER_SCALARS = 6
_GROUPED = struct.Struct("<dII")


@dataclass(frozen=True, slots=True)
class GroupedFields:
    """The additional fields in an update of a model with parameter groups, or in one with a plan or absent tensors.

    `plan` is an encoded `StepPlan`, which holds the step's hyperparameters. Bit n of `absent` is set if no rank
    had a value for the block's n-th tensor. A run has the masks of all its blocks (`masks.joined_absent`). `norm` is
    the norm of the model's mean gradient, or one of the special values SKIPPED and NO_NORM.
    """

    plan: bytes = b""
    absent: int = 0
    norm: float = NO_NORM

    @property
    def trailer(self) -> bytes:
        return self.plan + mask_bytes(self.absent)


@dataclass(frozen=True, slots=True, kw_only=True)
class UpdateBlock:
    """Advances a run of `blocks` blocks, which begins at `block`, from version `step` to `step + 1`.

    A run of several blocks needs `features.RUNS`. `elements` is the size of the entire run.

    `values` is the sum of the gradients of `contributors`, and is encoded in `codec` in the log. It is None for a
    skipped or empty step. `learning_rate` overrides the optimizer's rate for this step. If `staged` is true, replicas
    store the sum and apply it only when `ApplyStaged` arrives.
    """

    model: int
    generation: int
    view: int
    block: int
    step: int
    kind: PushKind
    contributors: int
    count: int
    elements: int
    codec: Codec = Codec.FP32
    learning_rate: float | None = None
    values: Values | None = None
    grouped: GroupedFields | None = None
    staged: bool = False
    blocks: int = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplyStaged:
    """Applies the sums that were staged for `blocks` in this view and step. `GroupedFields` describes `norm`."""

    model: int
    generation: int
    view: int
    step: int
    norm: float
    blocks: tuple[int, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class InitialBlock:
    """Sets a block's values before the model is open. `epoch` identifies the sender's initialization lease.

    A block from a checkpoint arrives in parts. Part 0 holds the weights and the optimizer's `scalars`. Part n holds the
    optimizer's n-th array.
    """

    model: int
    generation: int
    epoch: int
    block: int
    elements: int
    values: Flat | None = None
    loaded: bool = False
    part: int = 0
    scalars: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class CheckpointOrigin:
    """The checkpoint that a shard starts from.

    `step` is the checkpoint's version. `rates` lists the changes of the learning rate as (step, rate) pairs, in
    ascending order of steps.
    """

    step: int
    rates: tuple[tuple[int, float], ...] = ()


@dataclass(frozen=True, slots=True)
class Edits:
    """The number of `EditRows` that a shard has applied, its version at the last one, and the latest IDs."""

    count: int = 0
    version: int = 0
    recent: tuple[bytes, ...] = ()
    fences: int = 0
    """The number of `FenceEdits` that the shard has applied."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EditRows:
    """Writes the rows of an encoded page, and deletes its evicted keys (T8 edits-once).

    `after` is the shard's number of edits at some time before the client first sent the command. `fences` is its
    number of fences before the client last checked that no change is in progress. Clients before 0.12.0 omit it.
    """

    model: int
    generation: int
    table: int
    page: bytes
    edit_id: bytes
    after: int
    fences: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceEdits:
    """Rejects the edits that are under way, because a copy is about to replace the model (T13 readers-follow)."""

    model: int
    generation: int


@dataclass(frozen=True, slots=True, kw_only=True)
class CreateShard:
    """Assigns `blocks` blocks of a model to the group, starting at `first_block`.

    The model's tables are divided into `parts` parts, and `part` is the index of this group's part. Without tables,
    `parts` is 0. If the model is striped across its groups, this group stores every `stride`-th block. If the group's
    blocks are consecutive, `stride` is 0.
    """

    model: int
    generation: int
    spec: ModelSpec
    first_block: int
    blocks: int
    placement_epoch: int
    loaded: CheckpointOrigin | None = None
    part: int = 0
    parts: int = 0
    revised: bool = False
    """True after a `ReviseTables` has changed the shard. This is set only in the state, never in a log entry."""
    stride: int = 0
    edits: Edits | None = None
    """Like `revised`, this is set only in the state."""
    checks_room: bool = False
    """True after a `ReviseTables` with this field. It is set only in the state."""
    omits: bool = field(default=False, compare=False)
    """True once the shard depends on `features.OMITTED`. This too is set only in the state."""
    has_plans: bool = field(default=False, compare=False)
    """True once an update has had a plan, although the model has no parameter groups. It is set only in the state."""
    has_runs: bool = field(default=False, compare=False)
    """True once the shard's log depends on `features.RUNS`. This too is set only in the state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LoadRows:
    """Loads an encoded page of initial rows into table number `table`. `epoch` identifies the initialization lease."""

    model: int
    generation: int
    epoch: int
    table: int
    page: bytes
    clocks: bytes = b""
    """The clocks of an asynchronous model that is loaded from a checkpoint, as one little-endian u64 per rank."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ReviseTables:
    """Upgrades a model's embedding tables (T5 revised-together).

    The tables switch to the revised update rules, which docs/internals/tables.md describes. `max_rows` has one row
    limit per table. A table whose current limit is lower gets the new limit.
    """

    model: int
    generation: int
    max_rows: tuple[int, ...]
    dropping: tuple[int, ...] = ()
    """The positions of the tables that get `when_full="drop"`."""
    checks_room: bool = False
    """Whether the other tables reject an update that does not fit, from this entry onward (T14 full-tables)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteShard:
    """Deletes a model's shard.

    `settled` is a model id. Every model with a lower id has already been created in all its groups. This group can
    therefore reject any later command to create such a model, without remembering each deleted id
    (`deleted_models.py`).
    """

    model: int
    generation: int
    settled: int


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenShard:
    """Opens a shard for training once it has all its initial values.

    With `check_only`, the command only reports whether opening would succeed. The metadata group checks every data
    group in this way before it opens the model.
    """

    model: int
    generation: int
    epoch: Annotated[int, ProtoName("initialization_epoch")]
    check_only: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SetView:
    model: int
    generation: int
    view: RankView


@dataclass(frozen=True, slots=True, kw_only=True)
class HoldShard:
    """Blocks the updates from `step` onward until the `SetRate` with the same `number` arrives.

    With `check_only`, the command only reports the shard's versions and whether it could accept a rate change.
    """

    model: int
    generation: int
    number: int
    step: int
    check_only: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class SetRate:
    """Sets the learning rate from `step` onward, and ends the hold with the same `number`."""

    model: int
    generation: int
    number: int
    step: int
    learning_rate: float


@dataclass(frozen=True, slots=True, kw_only=True)
class PinShard:
    """Retains version `step` of every block, with its optimizer state, until pin `number` ends."""

    model: int
    generation: int
    number: int
    step: int


@dataclass(frozen=True, slots=True, kw_only=True)
class UnpinShard:
    """Ends all pins up to and including `number`."""

    model: int
    generation: int
    number: int


Small: TypeAlias = (
    CreateShard
    | OpenShard
    | SetView
    | HoldShard
    | SetRate
    | PinShard
    | UnpinShard
    | DeleteShard
    | AddGathered
    | PutState
    | LoadRows
    | EditRows
    | FenceEdits
    | ReviseTables
)
Command: TypeAlias = UpdateBlock | ApplyStaged | InitialBlock | Small
Buffer: TypeAlias = npt.NDArray[np.uint8]


# --- commands with values -------------------------------------------------------------------------------------------


def new_buffer(elements: int, codec: Codec = Codec.FP32, trailer: bytes = b"") -> tuple[Buffer, Buffer]:
    """Allocate a command's buffer, and return it with the slice for its values. Only `trailer` is filled in."""
    end = HEADER_BYTES + codecs.payload_bytes(codec, elements)
    buffer: Buffer = np.asarray(payload_buffer(end + len(trailer)))
    buffer.data[end:] = trailer
    return buffer, buffer[HEADER_BYTES:end]


def scalars_trailer(scalars: tuple[float, ...]) -> bytes:
    """Return the bytes that follow loaded values: the optimizer's scalars, if they do not fit in the header."""
    return struct.pack(f"<{len(scalars)}d", *scalars) if len(scalars) > _HEADER_SCALARS else b""


def encode_update(command: UpdateBlock, buffer: Buffer | None = None) -> memoryview:
    """Encode an update.

    If given, `buffer` must come from `new_buffer` and already contain the values. Only its header is written, and the
    buffer is read-only afterwards.
    """
    grouped = command.grouped
    if buffer is None:
        size = command.elements if command.kind is PushKind.GRADIENT else 0
        buffer, place = new_buffer(size, command.codec, b"" if grouped is None else grouped.trailer)
        if command.values is not None:
            codecs.encode(command.codec, codecs.floats(command.values), place)
    rate = command.learning_rate
    contributors, word = to_word(command.contributors)
    _HEADER.pack_into(
        buffer.data,
        0,
        _UPDATE_KINDS[command.staged][grouped is not None],
        FORMAT,
        command.kind,
        command.codec,
        0 if rate is None else _RATE_GIVEN,
        command.model,
        command.generation,
        command.block,
        command.step,
        command.view,
        0,
        contributors,
        command.count,
        command.elements,
        0.0 if rate is None else rate,
        command.blocks - 1,
        word,
    )
    if grouped is not None:
        _GROUPED.pack_into(buffer.data, _PART_AT, grouped.norm, len(grouped.plan), len(mask_bytes(grouped.absent)))
    return _sealed(buffer)


def encode_initial(command: InitialBlock, buffer: Buffer | None = None) -> memoryview:
    """Encode initial values. `buffer` works as in `encode_update`."""
    if buffer is None:
        buffer, place = new_buffer(command.elements, trailer=scalars_trailer(command.scalars))
        if command.values is None:
            raise ValueError("initial values are missing")
        codecs.encode(Codec.FP32, command.values, place)
    if len(command.scalars) > SCALARS_MAX:
        raise ValueError(f"{len(command.scalars)} numbers of a block, at most {SCALARS_MAX}")
    _HEADER.pack_into(
        buffer.data,
        0,
        LOADED if command.loaded else INITIAL,
        FORMAT,
        PushKind.INITIAL,
        Codec.FP32,
        0,
        command.model,
        command.generation,
        command.block,
        0,
        0,
        command.epoch,
        0,
        0,
        command.elements,
        0.0,
        0,
        0,
    )
    if command.loaded:
        _PART.pack_into(buffer.data, _PART_AT, command.part, len(command.scalars))
    if command.loaded and len(command.scalars) <= _HEADER_SCALARS:
        struct.pack_into(f"<{len(command.scalars)}d", buffer.data, _SCALARS_AT, *command.scalars)
    return _sealed(buffer)


def entry_crc(payload: memoryview, blocks: Sequence[tuple[int, int]]) -> int:
    """Return the CRC32C of an encoded command, given the CRC32C and the size of each block's values."""
    if blocks[0][1] < _JOINED_FROM_BYTES:
        return crc32c(payload)
    crc, end = crc32c(payload[:HEADER_BYTES]), HEADER_BYTES
    for block_crc, size in blocks:
        crc, end = joined_crc32c(crc, block_crc, size), end + size
    return crc32c(payload[end:], crc)


def _sealed(buffer: Buffer) -> memoryview:
    buffer.flags.writeable = False
    return buffer.data


# --- protobuf commands

_PLAIN: dict[str, type[Any]] = {
    "open": OpenShard,
    "set_view": SetView,
    "apply_staged": ApplyStaged,
    "delete": DeleteShard,
    "hold": HoldShard,
    "set_rate": SetRate,
    "pin": PinShard,
    "unpin": UnpinShard,
    "add_gathered": AddGathered,
    "put_state": PutState,
    "edit_rows": EditRows,
    "fence_edits": FenceEdits,
    "load_rows": LoadRows,
    "revise_tables": ReviseTables,
}
"""The commands that `fill` and `read` convert, by their name in `ShardCommand`."""
_PLAIN_NAMES = {kind: name for name, kind in _PLAIN.items()}


def create_to_proto(command: CreateShard) -> pb.ShardCommand:
    message = pb.CreateShard(spec=shared_spec_proto(command.spec))
    fill(message, command, skip=("spec", "loaded"))
    if command.loaded is None:
        return pb.ShardCommand(create=message)
    return pb.ShardCommand(load=build(pb.LoadShard, command.loaded, create=message))


def encode(command: Command) -> bytes | memoryview:
    message = pb.ShardCommand()
    match command:
        case UpdateBlock():
            return encode_update(command)
        case InitialBlock():
            return encode_initial(command)
        case CreateShard():
            message = create_to_proto(command)
        case plain:
            fill(getattr(message, _PLAIN_NAMES[type(plain)]), plain)
    return bytes((OTHER, FORMAT)) + message.SerializeToString()


# --- decoding


def decode(payload: bytes | memoryview) -> Command:
    """Decode a command. Its values refer to `payload` and are not copied. Raises `MalformedCommand`."""
    if len(payload) < 2:
        raise MalformedCommand(f"a command has at least 2 bytes, this one {len(payload)}")
    kind, format_ = payload[0], payload[1]
    if format_ != FORMAT:
        raise MalformedCommand(f"format {format_} of command kind {kind} is unknown; this server knows {FORMAT}")
    if kind == OTHER:
        return _decode_other(bytes(payload[2:]))
    if kind not in UPDATES and kind not in (INITIAL, LOADED):
        raise MalformedCommand(f"command kind {kind} is unknown")
    if len(payload) < HEADER_BYTES:
        raise MalformedCommand(f"a header has {HEADER_BYTES} bytes, here are {len(payload)}")
    return _decode_update(payload) if kind in UPDATES else _decode_initial(payload)


def _decode_update(payload: bytes | memoryview) -> UpdateBlock:
    kind, _, what, codec, flags, model, generation, block, step, view, _, *rest = _HEADER.unpack_from(payload)
    contributors, count, elements, rate, further, word = rest
    if codec not in _CODECS or elements * FLOAT.itemsize > RUN_BYTES_MAX:
        raise MalformedCommand(f"codec {codec} with {elements} elements")
    if what not in _CONTENTS:
        raise MalformedCommand(f"an update is a gradient, a skip or empty, not {what}")
    grouped, payload = _grouped(payload) if kind in (GROUPED, STAGED_GROUPED) else (None, payload)
    staged, is_gradient = kind in (STAGED, STAGED_GROUPED), what == PushKind.GRADIENT
    if staged and not is_gradient:
        raise MalformedCommand(f"a staged sum is a gradient, not {what}")
    return UpdateBlock(
        model=model,
        generation=generation,
        view=view,
        block=block,
        step=step,
        kind=_CONTENTS[what],
        contributors=contributors << WORD_BITS * word,
        count=count,
        elements=elements,
        codec=_CODECS[codec],
        learning_rate=_rate(rate) if flags & _RATE_GIVEN else None,
        values=_values(payload, elements if is_gradient else 0, codec),
        grouped=grouped,
        staged=staged,
        blocks=1 + further,
    )


def _decode_initial(payload: bytes | memoryview) -> InitialBlock:
    kind, _, _, codec, _, model, generation, block, _, _, epoch, _, _, elements, *_ = _HEADER.unpack_from(payload)
    if codec not in _CODECS or elements * FLOAT.itemsize > BLOCK_BYTES_MAX:
        raise MalformedCommand(f"codec {codec} with {elements} elements")
    part, scalars, payload = _part(payload) if kind == LOADED else (0, (), payload)
    values = _values(payload, elements, codec)
    if isinstance(values, Encoded):
        raise MalformedCommand(f"initial values in codec {codec}; they are FP32 always")
    return InitialBlock(
        model=model,
        generation=generation,
        epoch=epoch,
        block=block,
        elements=elements,
        values=values,
        loaded=kind == LOADED,
        part=part,
        scalars=scalars,
    )


def _without_trailer(payload: bytes | memoryview, size: int) -> tuple[memoryview, bytes]:
    end = len(payload) - size
    if end < HEADER_BYTES:
        raise MalformedCommand(f"a trailer of {size} bytes in a command of {len(payload)}")
    return memoryview(payload)[:end], bytes(payload[end:])


def _grouped(payload: bytes | memoryview) -> tuple[GroupedFields, bytes | memoryview]:
    norm, plan_bytes, absent_bytes = _GROUPED.unpack_from(payload, _PART_AT)
    if not is_norm(norm):
        raise MalformedCommand(f"norm {norm}")
    rest, trailer = _without_trailer(payload, plan_bytes + absent_bytes)
    return GroupedFields(trailer[:plan_bytes], int.from_bytes(trailer[plan_bytes:], "little"), norm), rest


def _part(payload: bytes | memoryview) -> tuple[int, tuple[float, ...], bytes | memoryview]:
    part, count = _PART.unpack_from(payload, _PART_AT)
    if count > SCALARS_MAX:
        raise MalformedCommand(f"{count} numbers of a block, at most {SCALARS_MAX}")
    rest, trailer = _without_trailer(payload, 8 * count if count > _HEADER_SCALARS else 0)
    scalars = struct.unpack_from(f"<{count}d", trailer or payload[_SCALARS_AT:HEADER_BYTES])
    if not all(map(math.isfinite, scalars)):
        raise MalformedCommand(f"numbers of a block: {scalars}")
    return part, scalars, rest


def _values(payload: bytes | memoryview, elements: int, codec: int) -> Values | None:
    data = memoryview(payload)[HEADER_BYTES:]
    try:
        values = codecs.received(codec, data, elements)
    except Refusal:
        raise MalformedCommand(f"{elements} elements of codec {codec} in {len(data)} bytes") from None
    return values if elements else None


def _decode_other(data: bytes) -> Small | ApplyStaged:
    message = pb.ShardCommand()
    try:
        message.ParseFromString(data)
        match message.WhichOneof("kind"):
            case "create" | "load":
                return create_from_proto(message)
            case "apply_staged":
                named = read(ApplyStaged, message.apply_staged)
                if not is_norm(named.norm):
                    raise MalformedCommand(f"norm {named.norm}")
                return replace(named, step=_step(named.step))
            case None:
                raise MalformedCommand("a ShardCommand of an unknown kind")
            case plain:
                command: Small = read(_PLAIN[plain], getattr(message, plain))
                _step(getattr(command, "step", 0))
                _rate(getattr(command, "learning_rate", 0.0))
                return command
    except (DecodeError, Refusal) as error:
        raise MalformedCommand(str(error)) from None


def _step(step: int) -> int:
    if step >= STEP_MAX:
        raise MalformedCommand(f"step {step}")
    return step


def _rate(rate: float) -> float:
    if not (math.isfinite(rate) and rate >= 0):
        raise MalformedCommand(f"learning rate {rate}")
    return rate


def create_from_proto(command: pb.ShardCommand) -> CreateShard:
    """Convert the `create` or `load` field of a protobuf command. Raises `MalformedCommand` or `Refusal`."""
    loaded: CheckpointOrigin | None = None
    message = command.create
    if command.HasField("load"):
        message = command.load.create
        rates = tuple((_step(one.step), _rate(one.learning_rate)) for one in command.load.rates)
        if [step for step, _ in rates] != sorted({step for step, _ in rates}):
            raise MalformedCommand("changes of the learning rate out of order")
        loaded = CheckpointOrigin(_step(command.load.step), rates)
    return read(CreateShard, message, spec=spec_from_proto(message.spec), loaded=loaded)
