"""`cluster init` succeeds as soon as a server has a number."""

import pytest

from paramserver.admin import founding

NAME = "init_awaits_no_leader"
HAZARD = "23: cluster init reports a cluster that never starts"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_init_can_be_repeated_after_the_loss_of_most_founders"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(founding, "_await_leaders", lambda admin, members: next(iter(members.values())).cluster.hex())
