"""A rank ignores the norm of a block that was already updated, and combines the sums that it can still see."""

import math

import pytest

from paramserver.worker.push.control import ANY_VIEW, StepControl

NAME = "norm_not_adopted"
HAZARD = "37: two data groups clip one step by different norms (S16)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_param_groups.py::test_a_step_has_one_norm_when_its_contributions_change",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    decide = StepControl.decide

    def own_norm(self: StepControl) -> None:
        if not (self._submitted and self._clips and self._applied and self.norm >= 0):
            decide(self)
        elif self._sums and self.release is None:
            self.release = ANY_VIEW, math.sqrt(math.fsum(norm * norm for norm in self._sums.values()))
            self.changed()

    monkeypatch.setattr(StepControl, "decide", own_norm)
