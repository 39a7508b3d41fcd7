"""The groups keep applying pushes while an asynchronous model is pinned."""

import pytest

from paramserver.server.shard.leader.leader import ShardLeader

NAME = "asynchronous_save_without_pause"
HAZARD = "39: a checkpoint of an asynchronous model mixes several moments (Y4)"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_async.py::test_a_paused_leader_admits_no_push_until_it_resumes",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardLeader, "accepts_gradients", property(lambda self: not self._handing_over))
