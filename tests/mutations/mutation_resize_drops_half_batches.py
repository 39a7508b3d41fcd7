"""A change of the number of ranks counts a half-applied batch as complete, so the other blocks never get its events."""

import pytest

from paramserver.worker.checkpoint import resize

NAME = "resize_drops_half_batches"
HAZARD = "39: a change in size loses the events of an interrupted batch (S28)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_stream_resizing.py::test_half_batches_of_removed_ranks_are_completed_by_the_remaining_ones"
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resize, "half_batches", lambda saved: {})
