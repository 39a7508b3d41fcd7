"""A replica that is restored from a snapshot has the weights, but starts its clocks at zero."""

from dataclasses import replace
from typing import Any

import pytest

from paramserver.server.shard.machine import snapshots
from paramserver.server.shard.machine.state import Shard

NAME = "clocks_not_in_snapshot"
HAZARD = "39: the clocks of asynchronous pushes are missing from snapshots (Y1)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_async.py::test_asp_counts_every_push_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    load = snapshots._load_block

    def without_clocks(reader: Any, shard: Shard, index: int) -> None:
        load(reader, shard, index)
        block = shard.block_versions[index]
        shard.block_versions[index] = replace(block, clocks=(0,) * len(block.clocks))

    monkeypatch.setattr(snapshots, "_load_block", without_clocks)
