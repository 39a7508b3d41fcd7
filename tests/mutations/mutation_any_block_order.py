"""The leader lets a rank skip blocks that other ranks are waiting for."""

import pytest

from paramserver.server.shard.leader.block_order import BlockOrder

NAME = "any_block_order"
HAZARD = "36: each rank sends blocks in its own order into a bounded window"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_leader.py::test_out_of_order_blocks_are_rejected_to_prevent_deadlock",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BlockOrder, "first_skipped", lambda self, stream, step, index: None)
