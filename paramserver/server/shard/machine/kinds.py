"""Selects the implementation for the two kinds of blocks: dense weights, and rows of embedding tables.

A group's share of a model's tables is called a part. A part is represented as a block with no elements. Like any block,
it has a version, a digest and a place in the order of a step. Membership changes, checkpoints, reads and failover
therefore treat both kinds alike. The kinds differ only in how gradients are summed (`leader/sum_kinds.py`) and in
what an update changes (`Shard`).
"""

from __future__ import annotations

from pathlib import Path

from paramserver.server.shard.machine import commands
from paramserver.server.shard.machine.info import ShardInfo
from paramserver.server.shard.machine.state import Shard
from paramserver.server.shard.machine.tables.commands import ROWS, decode_rows
from paramserver.server.shard.machine.tables.shard import TableShard


def new_shard(info: ShardInfo, spill: Path | None = None) -> Shard:
    return TableShard(info, spill) if info.create.parts else Shard(info)


def decode(payload: bytes | memoryview) -> commands.Command:
    """Decode any command of a data group. Raises `MalformedCommand`."""
    return decode_rows(payload) if len(payload) and payload[0] == ROWS else commands.decode(payload)
