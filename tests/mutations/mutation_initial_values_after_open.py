"""A shard accepts initial values even after the model is open."""

import pytest

from paramserver.server.shard.machine.machine import ShardMachine

NAME = "initial_values_after_open"
HAZARD = "41: a restarted worker resets the model"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/test_shard_machine.py::test_initial_values_are_rejected_after_open",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardMachine, "_initial_refused", lambda self, shard, index, epoch: None)
