"""An update writes the next version into the current version's buffer."""

import pytest

from paramserver.numerics.types import Flat
from paramserver.server.shard.machine.state import Shard

NAME = "weights_in_place"
HAZARD = "37: weights are overwritten in place"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/test_shard_machine.py::test_update_preserves_the_previous_version",
]


def same_buffer(self: Shard, weights: Flat) -> Flat:
    weights.flags.writeable = True
    return weights


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shard, "_fresh", same_buffer)
