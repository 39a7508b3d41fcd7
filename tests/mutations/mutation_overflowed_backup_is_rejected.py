"""The servers reject a checkpoint's weights if they are not finite, although a backup may contain them."""

import pytest

from paramserver.server.shard.machine.info import ShardInfo

NAME = "overflowed_backup_is_rejected"
HAZARD = "9: a backup that verifies cannot be restored (W12)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_restores.py::test_only_a_checkpoint_may_bring_weights_that_are_not_finite"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ShardInfo, "may_have_overflowed", lambda self, part, scalars: False)
