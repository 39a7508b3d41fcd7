"""The optimizer's arrays of a pinned version are overwritten by the next update."""

import pytest

from paramserver.server.shard.machine.state import Shard

NAME = "pinned_slots_in_place"
HAZARD = "37: a pinned version has the optimizer state of a later version (R4)"
CAUGHT_BY = [
    "tests/unit/server/shard/machine/test_shard_pins.py::test_pin_keeps_weights_and_optimizer_state",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shard, "_slots_out", lambda self, index, slots: slots)
