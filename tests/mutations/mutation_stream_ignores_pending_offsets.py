"""A stream starts after the complete pushes only, so it reads the events of an interrupted batch a second time."""

import pytest

from paramserver.worker.api.streams import stored

NAME = "stream_ignores_pending_offsets"
HAZARD = "31: the events of an interrupted batch count twice (S28)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_streams.py::test_an_interrupted_batch_is_repeated_although_more_events_have_arrived",
    "tests/simulation/api/test_api_stream_resizing.py::test_each_event_counts_once_through_random_faults",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    async def applied_only(engine):
        return (await stored.applied(engine))[0]

    monkeypatch.setattr(stored, "claimed", applied_only)
