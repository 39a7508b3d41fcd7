"""A batch runs the optimizer twice for each push after its first, but counts the push once."""

import pytest

from paramserver.server.shard.machine.state import Shard

NAME = "batch_applies_push_twice"
HAZARD = "39: a push that shares a log entry is applied twice (Y5)"
CAUGHT_BY = [
    "tests/unit/server/shard/leader/test_shard_batches.py::test_a_batch_gives_the_state_of_its_pushes_applied_one_by_one",
    "tests/simulation/test_simulation_async.py::test_pushes_that_share_an_entry_count_once",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    apply_pushes, optimize = Shard.apply_pushes, Shard._optimize
    later = []

    def remember_later_pushes(self, index, pushes):
        later[:] = [command for command, _ in pushes[1:]]
        return apply_pushes(self, index, pushes)

    def twice(self, index, command, gradient, weights, slots, scalars):
        if any(command is one for one in later):
            (weights, _), slots, _ = optimize(self, index, command, gradient, weights, slots, scalars)
        return optimize(self, index, command, gradient, weights, slots, scalars)

    monkeypatch.setattr(Shard, "apply_pushes", remember_later_pushes)
    monkeypatch.setattr(Shard, "_optimize", twice)
