"""A push for an earlier generation of a model is applied to the current generation."""

import pytest

from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import RejectReason
from paramserver.server.shard.machine.state import Shard

NAME = "old_generation_accepted"
HAZARD = "41: a recreated model accepts delayed pushes for the old model"
CAUGHT_BY = ["tests/unit/server/shard/machine/test_shard_machine.py::test_mismatched_update_is_rejected_without_effect"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    find = ShardMachine._find

    def find_by_model_alone(self: ShardMachine, model: int, generation: int) -> Shard | RejectReason:
        for known in range(1, 100):
            result = find(self, model, known)
            if not isinstance(result, RejectReason):
                return result
        return find(self, model, generation)

    monkeypatch.setattr(ShardMachine, "_find", find_by_model_alone)
