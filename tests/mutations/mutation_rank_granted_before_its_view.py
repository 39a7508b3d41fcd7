"""A new leader of the metadata group (group 0) mistakes a data group's old view for the new view."""

import pytest

from paramserver.server.shard.machine.commands import Small
from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import StatusResult

NAME = "rank_granted_before_its_view"
HAZARD = "35: a rank is granted before the data groups have applied its view (S9)"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/test_shard_machine.py::test_repeated_command_gets_its_result_without_a_log_entry",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def repeated_answer(self: ShardMachine, command: Small) -> StatusResult | None:
        shard = self.shards.get(command.model)
        return None if shard is None else self._answer(shard, ok=True)

    monkeypatch.setattr(ShardMachine, "repeated_answer", repeated_answer)
