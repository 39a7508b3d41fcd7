"""A stream with ALLOW_STALE forgets what it has returned, so a replica that is behind can serve it."""

import pytest

from paramserver.server.reads.by_name.replicas import Replicas

NAME = "stale_stream_keeps_no_floor"
HAZARD = "15: a stream of reads by name goes back without a majority (R13)"
CAUGHT_BY = ["tests/simulation/api/test_api_reader_without_majority.py::test_a_stream_fails_instead_of_going_back"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    fetch = Replicas.fetch

    async def forgetting(self, pieces, wanted):
        wanted.progress.floors.clear()
        return await fetch(self, pieces, wanted)

    monkeypatch.setattr(Replicas, "fetch", forgetting)
