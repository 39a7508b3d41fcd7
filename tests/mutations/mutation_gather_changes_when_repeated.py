"""A restarted rank that repeats a gather overwrites its first value, even if the gather is complete."""

from dataclasses import replace
from typing import Any

import pytest

from paramserver.server.rpc.rank_values import RankValuesService, commit
from paramserver.server.shard.machine.rank_values import AddGathered, RankValues
from paramserver.wire.messages import read

NAME = "gather_changes_when_repeated"
HAZARD = "31: a gather changes after it was complete (S18)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_gather_is_the_same_for_a_rank_that_repeats_it",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    gather, with_gathered = RankValuesService.gather, RankValues.with_gathered

    async def always_adds(self: RankValuesService, request: Any, context: Any) -> Any:
        command = read(AddGathered, request.add)
        await commit(self._leader_for(request.cluster, request.group, command.model), command)
        return await gather(self, request, context)

    def last_value(self: RankValues, command: AddGathered, members: int, version: int) -> RankValues:
        values, name = with_gathered(self, command, members, version), (command.position, command.key)
        existing = values.gathered[name]
        changed = replace(existing, values={**existing.values, command.rank: command.value})
        return replace(values, gathered={**values.gathered, name: changed})

    monkeypatch.setattr(RankValuesService, "gather", always_adds)
    monkeypatch.setattr(RankValues, "with_gathered", last_value)
