"""Selects the implementation for the two kinds of blocks: dense weights, and rows of embedding tables.

A group's share of a model's tables is called a part. A part is represented as a block with no elements. Like any block,
it has a version, a digest and a place in the order of a step. Membership changes, checkpoints, reads and failover
therefore treat both kinds alike. The kinds differ only in how gradients are summed (`Sum`) and in what an update
changes (`Shard`).
"""

from __future__ import annotations

from pathlib import Path
from typing import Protocol

from paramserver.server.shard import commands
from paramserver.server.shard.open_sum import HeaderlessSum, OpenSum, SumFailure
from paramserver.server.shard.state import Shard, ShardInfo
from paramserver.server.shard.tables.commands import ROWS, decode_rows
from paramserver.server.shard.tables.open_sum import RowSum
from paramserver.server.shard.tables.shard import TableShard
from paramserver.wire.frames import PushFrame


class Sum(Protocol):
    """The open sum of one block and step. `OpenSum` documents the members."""

    abandoned: bool
    info: ShardInfo

    def __init__(self, info: ShardInfo, block: int, step: int, plan: bytes = b"", *, clips: bool = False) -> None: ...

    @staticmethod
    def check(info: ShardInfo, frame: PushFrame, /) -> None: ...

    @staticmethod
    def window_bytes(info: ShardInfo, block: int, /) -> int: ...

    def take(self, rank: int, frame: PushFrame) -> HeaderlessSum | SumFailure | None: ...


def sum_of(info: ShardInfo, index: int) -> type[Sum]:
    return OpenSum if index < info.create.blocks else RowSum


def new_shard(info: ShardInfo, spill: Path | None = None) -> Shard:
    return TableShard(info, spill) if info.create.parts else Shard(info)


def decode(payload: bytes | memoryview) -> commands.Command:
    """Decode any command of a data group. Raises `MalformedCommand`."""
    return decode_rows(payload) if len(payload) and payload[0] == ROWS else commands.decode(payload)
