"""The state machine ignores a hold, so it applies updates that were logged after the hold."""

import pytest

from paramserver.server.shard.machine.machine import ShardMachine
from paramserver.server.shard.machine.results import RejectReason

NAME = "hold_is_advice"
HAZARD = "34: only the leader enforces a hold on updates, and the state machine does not (S9, S11)"
CAUGHT_BY = [
    "tests/unit/server/shard/test_shard_rates.py::test_hold_blocks_its_step_until_the_rate_is_set",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    update = ShardMachine._update

    def without_hold(self: ShardMachine, command: object) -> object:
        result = update(self, command)  # type: ignore[arg-type]
        if getattr(result, "reason", None) is not RejectReason.RATE_CHANGE_PENDING:
            return result
        shard = self.shards[command.model]  # type: ignore[attr-defined]
        info = shard.info
        try:
            shard.set_steps(type(info.steps)(None, info.steps.rate_number, info.steps.rates))
            return update(self, command)  # type: ignore[arg-type]
        finally:
            shard.set_steps(info.steps)

    monkeypatch.setattr(ShardMachine, "_update", without_hold)
