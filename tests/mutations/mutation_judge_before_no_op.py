"""A new leader validates pushes against stale versions, and rejects them without confirming its leadership.

The mutation combines both bugs, because random runs detect neither bug alone.
"""

import pytest

from paramserver.server.shard.leader import admission
from paramserver.server.shard.leader.leader import ShardLeader

NAME = "judge_before_no_op"
HAZARD = "35: a new leader rejects valid pushes because it has not applied its log yet"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_leader.py::test_new_leader_holds_pushes_until_its_no_op_is_applied",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardLeader, "_has_applied_no_op", lambda self: True)
    monkeypatch.setattr(admission, "NEEDS_CONFIRMED_LEADER", frozenset())
