"""Selects the implementation for the two kinds of blocks: dense weights, and rows of embedding tables.

A group's share of a model's tables is called a part. A part is represented as a block with no elements. Like any block,
it has a version, a digest and a place in the order of a step. Membership changes, checkpoints, reads and failover
therefore treat both kinds alike. The kinds differ only in how gradients are summed (`leader/sum_kinds.py`) and in
what an update changes (`Shard`).
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from paramserver.server.shard.machine import commands
from paramserver.server.shard.machine.batches import BATCH, BUNDLES, PushBatch, split_batch
from paramserver.server.shard.machine.errors import MalformedCommand
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.rank_values import PutState
from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.machine.tables.commands import ROWS, UpdateRows, decode_rows
from paramserver.server.shard.machine.tables.shard import TableShard


def new_shard(info: ShardInfo, spill: Path | None = None) -> Shard:
    return TableShard(info, spill) if info.create.parts else Shard(info)


def decode(payload: bytes | memoryview) -> commands.Command | PushBatch:
    """Decode any command of a data group. Raises `MalformedCommand`."""
    if not _is_batch(payload):
        return _decode_one(payload)
    members = [_decode_one(one) for one in split_batch(payload)]
    positions = tuple(one for one in members if isinstance(one, PutState))
    pushes = tuple(_as_push(one) for one in members if not isinstance(one, PutState))
    if payload[0] == BATCH and (positions or len({(one.model, one.generation, one.block) for one in pushes}) > 1):
        raise MalformedCommand("the pushes of a batch are for different blocks")
    if not pushes or len({(one.model, one.generation) for one in members}) > 1:
        raise MalformedCommand("a batch holds pushes to one model")
    return PushBatch(pushes, positions)


def targets_of(payload: bytes | memoryview) -> list[commands.CommandTarget]:
    """Return the blocks that any command changes. A batch replaces both versions of its blocks."""
    if not _is_batch(payload):
        return commands.targets_of(payload)
    try:
        targets = {target.block: target for one in split_batch(payload) for target in commands.targets_of(one)}
    except MalformedCommand:
        return []
    return [replace(target, initial=True) for target in targets.values()]


def _is_batch(payload: bytes | memoryview) -> bool:
    return len(payload) > 0 and payload[0] in (BATCH, BUNDLES)


def _decode_one(payload: bytes | memoryview) -> commands.Command:
    return decode_rows(payload) if len(payload) and payload[0] == ROWS else commands.decode(payload)


def _as_push(push: commands.Command) -> commands.UpdateBlock:
    if not isinstance(push, commands.UpdateBlock) or push.staged or (isinstance(push, UpdateRows) and push.pieces > 1):
        raise MalformedCommand("a batch holds only complete updates")
    return push
