"""A rank treats a held sum as durable: within one view, it does not send that block to a new leader."""

import pytest

from paramserver.wire.frames import Hello, PushFrame
from paramserver.worker.push.engine import Engine
from paramserver.worker.push.group_step import GroupStep

NAME = "held_sum_not_sent_again"
HAZARD = "35: a step is lost with a leader that is killed between sum and apply (S15)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_leader_killed_between_sum_and_apply_loses_nothing",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    hello, next_frame = Engine.hello, GroupStep.next_frame

    def forgets_older_views(self: Engine, group: int) -> Hello:
        if self._flight is not None and self._flight.control._view < self.lease.view:
            self._flight.control._sums.clear()
        return hello(self, group)

    def skips_held(self: GroupStep) -> PushFrame | None:
        while (frame := next_frame(self)) is not None and frame.block in self._control._sums:
            pass
        return frame

    monkeypatch.setattr(Engine, "hello", forgets_older_views)
    monkeypatch.setattr(GroupStep, "next_frame", skips_held)
