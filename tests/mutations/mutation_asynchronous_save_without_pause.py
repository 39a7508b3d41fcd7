"""The groups keep applying pushes while an asynchronous model is pinned."""

import pytest

from paramserver.server.shard.leader import ShardLeader

NAME = "asynchronous_save_without_pause"
HAZARD = "39: a checkpoint of an asynchronous model mixes several moments (Y4)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_counting.py::test_asp_counts_every_push_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardLeader, "takes", property(lambda self: not self._handing_over))
