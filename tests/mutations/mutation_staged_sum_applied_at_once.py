"""A replica applies a staged sum like an ordinary update."""

from dataclasses import replace

import pytest

from paramserver.server.shard.machine.machine import ShardMachine

NAME = "staged_sum_applied_at_once"
HAZARD = "34: a staged sum is applied before its release (S19)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_leader_killed_between_staging_and_release_loses_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    def apply_at_once(self, shard, index, command):
        return self._update_block(shard, (replace(command, staged=False),))[0]

    monkeypatch.setattr(ShardMachine, "_stage", apply_at_once)
