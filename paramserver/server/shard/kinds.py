"""The two kinds of blocks, and the only place that tells them apart: dense blocks, and the part of a model's tables.

A part is a block without elements. It has a version, a digest and a place in the order of a step like any other block,
so views, holds, pins, reads and failover treat both alike. They differ in how contributions are summed (`Sum`), and in
what an update changes (`Shard`).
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
    """Any command of a data group. Raises `CommandError`."""
    return decode_rows(payload) if len(payload) and payload[0] == ROWS else commands.decode(payload)
