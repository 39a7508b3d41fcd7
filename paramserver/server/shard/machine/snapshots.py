"""Serializes a data group's state as a stream of chunks, and loads it again.

Loading either reproduces the digests that were saved or raises, and it never changes the old state. Chunk boundaries
carry no meaning. This module does no I/O.

All numbers are little-endian, and each protobuf message follows its u32 length. Format 3 contains:

    the magic bytes, a u32 count of shards, and a `ShardsDeleted`
    for each shard:
        the `ShardCommand` that creates it, a `View`, a `ShardSteps`, a u8 open flag, and the u64 epoch of opening
        for each block:
            a fixed header (`_BLOCK`), digests (u64 version and 16 bytes each), and f64 scalars
            the weights, and the previous weights unless they are the same buffer
            the optimizer's arrays, and the pinned version
    the magic bytes again

Formats 1 and 2 lack `ShardsDeleted`, and store the `CreateShard` without wrapping it in a `ShardCommand`. Format 1 also
lacks `ShardSteps`. The later formats extend format 3:

- Format 4 supports parameter groups and the values of ranks. After each shard's blocks it adds a u32 count and that
  many `Gathered` messages, then the same for `RankRecord`. A block's header includes the high bits of its scalar count.
- Format 6 extends format 4 with tables. A shard's rows precede its blocks (`server/shard/machine/tables/shard.py`).
- Format 7 extends format 6 with striped shards. A block of such a shard can have a staged sum, which is logged but not
  yet applied. Each block is followed by a u32 length and that sum's command. The length is 0 if there is no staged sum.
- Formats 8 and 9 have the layout of format 7.

All formats can be read. Format 10 is written, or format 11 if the state needs it.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TypeAlias

import numpy as np
from google.protobuf.message import DecodeError

from paramserver.common.checksum import DIGEST_BYTES, crc32c
from paramserver.common.errors import Refusal
from paramserver.model.grouped_update import fit_block, norm_in
from paramserver.numerics.types import FLOAT, Flat
from paramserver.server.shard.machine.commands import UpdateBlock, create_from_proto, create_to_proto, decode, encode
from paramserver.server.shard.machine.copy_on_write import CopyOnWriteCost
from paramserver.server.shard.machine.deleted_models import NOTHING_DELETED, Deleted
from paramserver.server.shard.machine.errors import MalformedCommand, ShardSnapshotCorrupt
from paramserver.server.shard.machine.info import first_info
from paramserver.server.shard.machine.kinds import new_shard
from paramserver.server.shard.machine.rank_values import GatherState, RankValues
from paramserver.server.shard.machine.state import (
    DIGESTS_KEPT,
    ApplyOnlyState,
    BlockVersion,
    PinnedBlock,
    Shard,
)
from paramserver.server.shard.machine.step_state import Pin, RateFrom, StepBarrier, StepState
from paramserver.v1 import paramserver_pb2 as pb
from paramserver.wire.protos import view_from_proto, view_to_proto
from paramserver.wire.records import Record

MAGIC_11 = b"PSSHARD\x0b"
"""Format 11 is written once a model without parameter groups has omitted a tensor. A block can then have scalars per
tensor, so a pinned version has its own u32 count of scalars. It is also written once a shard rejects the updates that
do not fit into its tables, which older servers would apply, and once the log has runs, which they would skip.
The same holds for a shard with `needs_all_plans`, whose steps they would compute differently.
"""
MAGIC_10 = b"PSSHARD\x0a"
"""Format 10 adds the record that undoes each table's last step."""
MAGIC_9 = b"PSSHARD\x09"
MAGIC_8 = b"PSSHARD\x08"
MAGIC_7 = b"PSSHARD\x07"
MAGIC_6 = b"PSSHARD\x06"
MAGIC_4 = b"PSSHARD\x04"
MAGIC = b"PSSHARD\x03"
MAGIC_2 = b"PSSHARD\x02"
"""An older format that records neither which models were loaded from a checkpoint nor which were deleted."""
MAGIC_1 = b"PSSHARD\x01"
"""The oldest format, which also lacks holds (`StepBarrier`), learning rate changes and pins."""
SHARDS_MAX = 1 << 20
"""The maximum number of shards in a group. It limits the work that a corrupt count can cause."""
PART_BYTES_MAX = 64 << 20
_COUNT = struct.Struct("<I")
_OPEN = struct.Struct("<BQ")
# The fields of `_BLOCK` are: version, initial epoch, CRC, previous CRC, has weights, kind of previous weights, low byte
# of the scalar count, digest count, kind of pinned version, parts (0 in formats 1 and 2), and scalar count >> 8.
_BLOCK = struct.Struct("<QQIIBBBBBBH")
_KEPT = struct.Struct("<QI")  # version, crc
_DIGEST = struct.Struct(f"<Q{DIGEST_BYTES}s")
_NONE, _OWN, _SAME = 0, 1, 2

Chunk: TypeAlias = bytes | memoryview


def dump(
    shards: Sequence[Shard], snapshot_cost: CopyOnWriteCost, deleted: Deleted = NOTHING_DELETED
) -> Iterator[Chunk]:
    """Capture the current state and return it as chunks, which any thread may consume later.

    The chunks share each block's buffers instead of copying them, so updates must not overwrite those buffers until
    the block's chunks are consumed. A chunk counts as consumed when the next chunk is requested.
    """
    captured = [
        (
            one.info,
            list(zip(one.block_versions, one.private, one.kept, one.staged, one.lend(snapshot_cost), strict=True)),
        )
        for one in shards
    ]
    values = [shard.values for shard in shards]
    rests = [shard.capture_rest() for shard in shards]
    created = [shard.info.create for shard in shards]
    is_new = any(one.omits or one.checks_room or one.has_runs for one in created)
    magic = MAGIC_11 if is_new or any(shard.info.needs_all_plans for shard in shards) else MAGIC_10

    def chunks() -> Iterator[Chunk]:
        gone = pb.ShardsDeleted(settled=deleted.settled, models=sorted(deleted.models)).SerializeToString()
        yield magic + _COUNT.pack(len(captured)) + _COUNT.pack(len(gone)) + gone
        for (info, blocks), of_ranks, rest in zip(captured, values, rests, strict=True):
            message = create_to_proto(info.create).SerializeToString()
            view = view_to_proto(info.view).SerializeToString()
            opened = _OPEN.pack(info.is_open, info.open_epoch or 0)
            steps = _steps_to_proto(info.steps).SerializeToString()
            parts = (message, view, steps)
            yield b"".join((*(piece for part in parts for piece in (_COUNT.pack(len(part)), part)), opened))
            yield from rest
            blocks.reverse()
            while blocks:
                seen, own, kept, staged, borrowed = blocks.pop()
                yield from _dump_block(seen, own, kept, magic)
                if info.create.stride:
                    yield from _dump_staged(staged)
                borrowed.give_back()
                del seen, own, kept, staged
            yield from _dump_values(of_ranks)
        yield magic

    return chunks()


def _dump_staged(staged: UpdateBlock | None) -> Iterator[Chunk]:
    payload = b"" if staged is None else encode(staged)
    yield _COUNT.pack(len(payload))
    if payload:
        yield payload


def _dump_values(values: RankValues) -> Iterator[Chunk]:
    for items in (values.gathered.values(), values.records):
        yield _COUNT.pack(len(items))
        for item in items:
            data = item.to_proto().SerializeToString()
            yield _COUNT.pack(len(data)) + data


def _load_values(reader: _Reader) -> RankValues:
    def parts() -> Iterator[bytes]:
        return (reader.take(reader.count(PART_BYTES_MAX)) for _ in range(reader.count(SHARDS_MAX)))

    gathered = [GatherState.from_proto(pb.Gathered.FromString(data)) for data in parts()]
    records = tuple(Record.from_proto(pb.RankRecord.FromString(data)) for data in parts())
    return RankValues.of(gathered, records)


def _dump_block(seen: BlockVersion, own: ApplyOnlyState, kept: PinnedBlock | None, magic: bytes) -> Iterator[Chunk]:
    if seen.unhashed:  # Every release verifies a loaded block against its last digest.
        seen = seen.with_digest(own.digest_with(seen.version, seen.weights))
    if seen.previous is None:
        previous = _NONE
    else:
        previous = _SAME if seen.previous is seen.weights else _OWN
    has_weights = _NONE if seen.weights is None else _OWN
    head = _BLOCK.pack(
        seen.version,
        own.initial_epoch,
        seen.crc,
        seen.previous_crc,
        has_weights,
        previous,
        len(own.scalars) & 0xFF,
        len(seen.digests),
        _NONE if kept is None else _SAME if kept.version == seen.version else _OWN,
        own.parts,
        len(own.scalars) >> 8,
    )
    digests = b"".join(_DIGEST.pack(version, known) for version, known in seen.digests)
    yield head + digests + struct.pack(f"<{len(own.scalars)}d", *own.scalars)
    if seen.weights is not None:
        yield seen.weights.data.cast("B")
    if seen.previous is not None and previous == _OWN:
        yield seen.previous.data.cast("B")
    for slot in own.slots:
        yield slot.data.cast("B")
    if kept is not None and kept.version != seen.version:
        count = _COUNT.pack(len(kept.scalars)) if magic >= MAGIC_11 else b""
        yield _KEPT.pack(kept.version, kept.crc) + count + struct.pack(f"<{len(kept.scalars)}d", *kept.scalars)
        for array in (kept.weights, *kept.slots):
            yield array.data.cast("B")


def load(chunks: Iterator[memoryview], spill: Path | None = None) -> tuple[list[Shard], Deleted]:
    """Return the shards and the record of deleted models. Raises `ShardSnapshotCorrupt` for invalid input."""
    reader = _Reader(chunks)
    try:
        magic = reader.take(len(MAGIC))
        if magic not in (MAGIC_11, MAGIC_10, MAGIC_9, MAGIC_8, MAGIC_7, MAGIC_6, MAGIC_4, MAGIC, MAGIC_1, MAGIC_2):
            raise ShardSnapshotCorrupt("not a snapshot of a data group, or of a newer format")
        count, gone = reader.count(SHARDS_MAX), pb.ShardsDeleted()
        if magic >= MAGIC:
            gone.ParseFromString(reader.take(reader.count(PART_BYTES_MAX)))
        shards = [_load_shard(reader, magic, spill) for _ in range(count)]
        if reader.take(len(MAGIC)) != magic or not reader.at_end():
            raise ShardSnapshotCorrupt("the snapshot does not end where it should")
    except (MalformedCommand, DecodeError, Refusal, struct.error, ValueError) as error:
        raise ShardSnapshotCorrupt(f"the snapshot does not decode: {error}") from None
    return shards, Deleted(gone.settled, frozenset(gone.models))


def _load_shard(reader: _Reader, magic: bytes, spill: Path | None) -> Shard:
    create_message, view_message, steps_message = pb.ShardCommand(), pb.View(), pb.ShardSteps()
    raw = reader.take(reader.count(PART_BYTES_MAX))
    if magic >= MAGIC:
        create_message.ParseFromString(raw)
    else:
        create_message.create.ParseFromString(raw)
    view_message.ParseFromString(reader.take(reader.count(PART_BYTES_MAX)))
    if magic != MAGIC_1:
        steps_message.ParseFromString(reader.take(reader.count(PART_BYTES_MAX)))
    create = create_from_proto(create_message)
    if create.spec.validate():
        raise ShardSnapshotCorrupt(f"model {create.model}: the spec is not valid")
    info = first_info(create)
    if not info.fits:
        raise ShardSnapshotCorrupt(f"model {create.model}: blocks outside the model")
    shard = new_shard(info, spill)
    is_open, epoch = _OPEN.unpack(reader.take(_OPEN.size))
    shard.info = replace(
        shard.info,
        view=view_from_proto(view_message),
        open_epoch=epoch if is_open else None,
        steps=_steps_from_proto(steps_message),
    )
    shard.restore_rest(reader.take)
    for index in range(info.size):
        _load_block(reader, shard, index, magic)
        if create.stride:
            shard.staged[index] = _load_staged(reader, shard, index)
    if magic >= MAGIC_4:
        shard.values = _load_values(reader)
    return shard


def _steps_to_proto(steps: StepState) -> pb.ShardSteps:
    return pb.ShardSteps(
        hold_number=steps.hold.number if steps.hold is not None else 0,
        hold_step=steps.hold.step if steps.hold is not None else 0,
        rate_number=steps.rate_number,
        rates=[pb.RateFrom(step=one.step, learning_rate=one.learning_rate) for one in steps.rates],
        pin_number=steps.pin.number if steps.pin is not None else 0,
        pin_step=steps.pin.step if steps.pin is not None else 0,
        pins_ended=steps.pins_ended,
    )


def _steps_from_proto(message: pb.ShardSteps) -> StepState:
    hold = StepBarrier(message.hold_number, message.hold_step) if message.hold_number else None
    rates = tuple(RateFrom(one.step, one.learning_rate) for one in message.rates)
    pin = Pin(message.pin_number, message.pin_step) if message.pin_number else None
    return StepState(hold, message.rate_number, rates, pin, message.pins_ended)


def _load_block(reader: _Reader, shard: Shard, index: int, magic: bytes) -> None:
    head = _BLOCK.unpack(reader.take(_BLOCK.size))
    version, epoch, crc, previous_crc, has_weights, previous_kind, scalars, digests, kept_kind, parts, high = head
    scalars += high << 8
    if digests > DIGESTS_KEPT or has_weights > _OWN or max(previous_kind, kept_kind) > _SAME:
        raise ShardSnapshotCorrupt(f"block {index}: the header is invalid")
    known = tuple(_DIGEST.unpack(reader.take(_DIGEST.size)) for _ in range(digests))
    numbers = struct.unpack(f"<{scalars}d", reader.take(8 * scalars))
    if not has_weights:
        return
    elements = shard.info.elements[index]
    weights = reader.floats(elements)
    previous: Flat | None = None
    if previous_kind == _OWN:
        previous = reader.floats(elements)
    elif previous_kind == _SAME:
        previous = weights
    for values, expected in ((weights, crc), (previous, previous_crc)):
        if values is not None and crc32c(values.data.cast("B")) != expected:
            raise ShardSnapshotCorrupt(f"model {shard.info.create.model} block {index}: weights do not match their CRC")
    slots = tuple(reader.floats(elements, writeable=True) for _ in range(shard.slots_of(index)))
    _check_scalar_count(shard, index, numbers)
    shard.private[index] = ApplyOnlyState(slots, numbers, epoch, parts or 1)
    shard.block_versions[index] = BlockVersion(
        version,
        weights,
        crc,
        previous,
        previous_crc,
        known,
        norm=norm_in(shard.info.create.spec, numbers),
        clocks=shard.clocks_in(numbers),
    )
    if kept_kind == _SAME:
        shard.kept[index] = PinnedBlock(version, weights, crc, slots, numbers)
    elif kept_kind == _OWN:
        shard.kept[index] = _load_kept(reader, shard, index, magic)
    if known and shard.state_digest(index, version, weights) != known[-1][1]:
        raise ShardSnapshotCorrupt(
            f"model {shard.info.create.model} block {index}: digest of version {version} differs"
        )


def _check_scalar_count(shard: Shard, index: int, scalars: tuple[float, ...]) -> None:
    if not fit_block(shard.info.layout, shard.info.block_at(index), scalars):
        raise ShardSnapshotCorrupt(f"model {shard.info.create.model} block {index}: {len(scalars)} scalars")


def _load_staged(reader: _Reader, shard: Shard, index: int) -> UpdateBlock | None:
    if not (size := reader.count(PART_BYTES_MAX)):
        return None
    command, block = decode(reader.take(size)), shard.info.block_at(index)
    if not (isinstance(command, UpdateBlock) and command.staged and (command.block, command.blocks) == (block, 1)):
        raise ShardSnapshotCorrupt(f"model {shard.info.create.model} block {index}: the command is not a staged sum")
    return command


def _load_kept(reader: _Reader, shard: Shard, index: int, magic: bytes) -> PinnedBlock:
    version, crc = _KEPT.unpack(reader.take(_KEPT.size))
    count = reader.count(PART_BYTES_MAX) if magic >= MAGIC_11 else len(shard.private[index].scalars)
    scalars = struct.unpack(f"<{count}d", reader.take(8 * count))
    _check_scalar_count(shard, index, scalars)
    elements = shard.info.elements[index]
    weights = reader.floats(elements)
    if crc32c(weights.data.cast("B")) != crc:
        raise ShardSnapshotCorrupt(
            f"model {shard.info.create.model} block {index}: pinned weights do not match their CRC"
        )
    return PinnedBlock(
        version, weights, crc, tuple(reader.floats(elements) for _ in range(shard.slots_of(index))), scalars
    )


class _Reader:
    """Reads exact byte counts from chunks of any size.

    Only `floats` allocates memory before the data arrives, and only for one array at a time.
    """

    def __init__(self, chunks: Iterator[memoryview]) -> None:
        self._chunks = chunks
        self._rest = memoryview(b"")

    def take(self, size: int) -> bytes:
        parts: list[bytes] = []
        while size:
            part = self._some(size)
            parts.append(bytes(part))
            size -= len(part)
        return b"".join(parts)

    def count(self, bound: int) -> int:
        value = int(_COUNT.unpack(self.take(_COUNT.size))[0])
        if value > bound:
            raise ShardSnapshotCorrupt(f"the count {value} exceeds the limit of {bound}")
        return value

    def floats(self, elements: int, *, writeable: bool = False) -> Flat:
        values = np.empty(elements, FLOAT)
        target = values.data.cast("B")
        done = 0
        while done < len(target):
            part = self._some(len(target) - done)
            target[done : done + len(part)] = part
            done += len(part)
        values.flags.writeable = writeable
        return values

    def at_end(self) -> bool:
        return not len(self._rest) and all(not len(chunk) for chunk in self._chunks)

    def _some(self, size: int) -> memoryview:
        while not len(self._rest):
            chunk = next(self._chunks, None)
            if chunk is None:
                raise ShardSnapshotCorrupt("the snapshot ends too early")
            self._rest = memoryview(chunk).cast("B")
        part, self._rest = self._rest[:size], self._rest[size:]
        return part
