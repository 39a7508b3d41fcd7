"""A save ignores that its pin has ended, so its checkpoint may lack positions that the servers have dropped."""

import pytest

from paramserver.worker.checkpoint.save import Saver

NAME = "save_outlives_its_pin"
HAZARD = "39: a checkpoint lacks a rank's position, so its events count twice after a load (R4)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_positions.py::test_save_that_loses_its_pin_before_reading_the_positions_fails"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def assume_pinned(self, model, pin):
        pass

    monkeypatch.setattr(Saver, "_renew", assume_pinned)
