"""Selects how a block's gradients are summed: as dense values, or as rows of tables (see `machine/kinds.py`)."""

from __future__ import annotations

from typing import Protocol

from paramserver.server.shard.leader.open_sum import HeaderlessSum, OpenSum, SumCommand, SumFailure
from paramserver.server.shard.leader.row_sum import RowSum
from paramserver.server.shard.machine.info import ShardInfo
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

    @classmethod
    def alone(cls, info: ShardInfo, rank: int, frame: PushFrame) -> SumCommand | SumFailure: ...

    def take(self, rank: int, frame: PushFrame) -> HeaderlessSum | SumFailure | None: ...


def sum_of(info: ShardInfo, index: int) -> type[Sum]:
    return OpenSum if index < info.create.blocks else RowSum
