"""A founder waits for its lost co-founders for ever."""

import pytest

from paramserver.server.membership.startup import Startup

NAME = "stranded_founder_stays"
HAZARD = "23: a disturbed cluster init cannot be repeated"
CAUGHT_BY = ["tests/simulation/test_simulation_stories.py::test_init_can_be_repeated_after_the_loss_of_most_founders"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Startup, "_is_stranded", lambda self: False)
