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
    apply_push = Shard.apply_push

    def twice(self, index, command, latest):
        if latest is not None:
            scalars = self.private[index]
            latest = apply_push(self, index, command, latest)
            self.private[index] = scalars
        return apply_push(self, index, command, latest)

    monkeypatch.setattr(Shard, "apply_push", twice)
