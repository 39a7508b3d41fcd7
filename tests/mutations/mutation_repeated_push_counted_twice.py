"""Every part of a loaded table gets the highest number of updates, although some parts lack half a push."""

import pytest

from paramserver.model import clocks

NAME = "repeated_push_counted_twice"
HAZARD = "39: after a load, a table counts half a push twice (Y2)"
CAUGHT_BY = [
    "tests/process/test_process_async_tables.py::test_partial_push_survives_checkpoint_and_is_completed",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clocks, "updates_of_part", lambda updates, saved, own: updates)
