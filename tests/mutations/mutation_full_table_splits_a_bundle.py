"""The dense blocks of a bundle are applied, although a full table has rejected its rows."""

import pytest

from paramserver.server.shard.machine.batches import PushBatch
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import BlockResults

NAME = "full_table_splits_a_bundle"
HAZARD = "31: a full table leaves half of a small asynchronous push (T14, Y7)"
CAUGHT_BY = ["tests/unit/server/shard/test_shard_full_tables.py::test_an_entry_applies_only_the_bundles_that_fit"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    update_batch = ShardMachine._update_batch

    def block_by_block(self: ShardMachine, batch: PushBatch) -> BlockResults:
        results = []
        for block in dict.fromkeys(push.block for push in batch.pushes):
            pushes = tuple(push for push in batch.pushes if push.block == block)
            results += update_batch(self, PushBatch(pushes, batch.positions)).results
        return BlockResults(tuple(results))

    monkeypatch.setattr(ShardMachine, "_update_batch", block_by_block)
