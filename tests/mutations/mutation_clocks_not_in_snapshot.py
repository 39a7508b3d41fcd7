"""A replica that is restored from a snapshot has the weights, but starts its clocks at zero."""

from dataclasses import replace
from typing import Any

import pytest

from paramserver.server.shard.machine import snapshots
from paramserver.server.shard.machine.state import Shard

NAME = "clocks_not_in_snapshot"
HAZARD = "39: the clocks of asynchronous pushes are missing from snapshots (Y1)"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_async.py::test_a_stored_snapshot_has_the_clocks_of_blocks_and_pins",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    load = snapshots._load_block

    def without_clocks(reader: Any, shard: Shard, index: int, magic: bytes) -> None:
        load(reader, shard, index, magic)
        block = shard.block_versions[index]
        shard.block_versions[index] = replace(block, clocks=(0,) * len(block.clocks))

    monkeypatch.setattr(snapshots, "_load_block", without_clocks)
