"""A replica that is restored from a snapshot loses its pin and discards the pinned version."""

from dataclasses import replace

import pytest

from paramserver.server.shard.machine import snapshots
from paramserver.server.shard.machine.step_state import StepState
from paramserver.v1 import paramserver_pb2 as pb

NAME = "pin_not_in_snapshot"
HAZARD = "9: a snapshot omits the pin (R4)"
CAUGHT_BY = ["tests/unit/server/shard/machine/test_shard_pins.py::test_snapshot_preserves_the_pin"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    to_proto = snapshots._steps_to_proto

    def without_pin(steps: StepState) -> pb.ShardSteps:
        return to_proto(replace(steps, pin=None))

    monkeypatch.setattr(snapshots, "_steps_to_proto", without_pin)
