"""`cluster init` succeeds as soon as one group has a leader."""

from types import FunctionType

import pytest

from paramserver.admin import founding

NAME = "init_awaits_one_leader"
HAZARD = "23: cluster init reports a cluster whose groups cannot all commit"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_init_survives_the_loss_of_a_founder"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    # The same function, except that its test for a group without a leader uses `all` in place of `any`.
    with_all = FunctionType(founding._await_leaders.__code__, vars(founding) | {"any": all})
    monkeypatch.setattr(founding, "_await_leaders", with_all)
