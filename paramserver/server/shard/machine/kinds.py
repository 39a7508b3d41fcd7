"""Selects the implementation for the two kinds of blocks: dense weights, and rows of embedding tables.

A group's share of a model's tables is called a part. A part is represented as a block with no elements. Like any block,
it has a version, a digest and a place in the order of a step. Membership changes, checkpoints, reads and failover
therefore treat both kinds alike. The kinds differ only in how gradients are summed (`leader/run_sum.py`) and in
what an update changes (`Shard`).
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from paramserver.server.shard.machine import commands
from paramserver.server.shard.machine.batches import BATCH, BUNDLES, PushBatch, split_batch
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.rank_values import AddGathered, PutState
from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.machine.tables.commands import ROWS, UpdateRows, decode_rows
from paramserver.server.shard.machine.tables.shard import TableShard

_MODEL = slice(8, 16)
"""The model's id in the header of an update, of dense weights or of rows."""
_VALUES_BYTES_MAX = 16 << 10


def new_shard(info: ShardInfo, spill: Path | None = None) -> Shard:
    return TableShard(info, spill) if info.create.parts else Shard(info)


def decode(payload: bytes | memoryview) -> commands.Command | PushBatch:
    """Decode any command of a data group. Raises `MalformedCommand`."""
    kind = payload[0] if len(payload) else None
    if kind in (BATCH, BUNDLES):
        return _decode_batch(payload)
    return decode_rows(payload) if kind == ROWS else commands.decode(payload)


def _decode_batch(payload: bytes | memoryview) -> PushBatch:
    pushes, positions = list[commands.UpdateBlock](), list[PutState]()
    models, blocks = set[tuple[int, int]](), set[int]()
    for member in split_batch(payload):
        one = decode_rows(member) if len(member) and member[0] == ROWS else commands.decode(member)
        models.add((one.model, one.generation))
        if isinstance(one, PutState):
            positions.append(one)
        elif (
            not isinstance(one, commands.UpdateBlock) or one.staged or (isinstance(one, UpdateRows) and one.pieces > 1)
        ):
            raise MalformedCommand("a batch holds only complete updates")
        else:
            pushes.append(one)
            blocks.add(one.block)
    if payload[0] == BATCH and (positions or len(blocks) > 1 or len(models) > 1):
        raise MalformedCommand("the pushes of a batch are for different blocks")
    if not pushes or len(models) > 1:
        raise MalformedCommand("a batch holds pushes to one model")
    return PushBatch(*models.pop(), tuple(pushes), tuple(positions))


def stepping_model(payload: bytes | memoryview) -> int | None:
    """Return the model of a command whose work is proportional to its size, or None for any other command.

    These are the commands that every step logs: updates, batches, and small values of ranks. Updates are not decoded.
    """
    kind = payload[0] if len(payload) else None
    if kind in commands.UPDATES or kind == ROWS:
        return int.from_bytes(payload[_MODEL], "little")
    with contextlib.suppress(MalformedCommand):
        if kind in (BATCH, BUNDLES):
            last = split_batch(payload)[-1]
            return None if len(last) and last[0] in (BATCH, BUNDLES) else stepping_model(last)
        if len(payload) <= _VALUES_BYTES_MAX and isinstance(value := decode(payload), AddGathered | PutState):
            return value.model
    return None
