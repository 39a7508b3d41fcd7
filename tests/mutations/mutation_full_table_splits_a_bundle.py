"""The dense blocks of a bundle are applied, although a full table has rejected its rows."""

import pytest

from paramserver.server.shard.machine.machine import ShardMachine

NAME = "full_table_splits_a_bundle"
HAZARD = "31: a full table leaves half of a small asynchronous push (T14, Y7)"
CAUGHT_BY = ["tests/unit/server/shard/test_shard_full_tables.py::test_an_entry_applies_only_the_bundles_that_fit"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def block_by_block(self, shard, by_block):
        return [result for pushes in by_block.values() for result in self._update_block(shard, pushes)]

    monkeypatch.setattr(ShardMachine, "_update_blocks", block_by_block)
