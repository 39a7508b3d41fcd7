"""A data group ignores a new worker that the metadata group (group 0) has admitted."""

from dataclasses import replace

import pytest

from paramserver.server.shard.machine.commands import SetView
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import StatusResult

NAME = "groups_choose_their_workers"
HAZARD = "38: data groups disagree on the set of workers"
CAUGHT_BY = [
    "tests/simulation/test_simulation_elastic.py::test_training_continues_as_workers_join_and_leave",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    set_view = ShardMachine._set_view

    def own_view(self: ShardMachine, command: SetView) -> StatusResult:
        epochs = command.view.lease_epochs
        there = [rank for rank, epoch in enumerate(epochs) if epoch]
        if self.group % 2 and len(there) > 1:
            epochs = tuple(0 if rank == there[-1] else epoch for rank, epoch in enumerate(epochs))
        return set_view(self, replace(command, view=replace(command.view, lease_epochs=epochs)))

    monkeypatch.setattr(ShardMachine, "_set_view", own_view)
