"""A stream's first bounded read at another replica is not confirmed, so it can lack a write that the stream has seen."""

import pytest

from paramserver.server.reads.by_name.replicas import Replicas

NAME = "stream_forgets_its_replica"
HAZARD = "15: a stream of reads by name goes back"
CAUGHT_BY = ["tests/simulation/api/test_api_reader.py::test_a_stream_does_not_go_back_at_a_replica_that_is_behind"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    fetch = Replicas.fetch

    async def forgetting(self, pieces, wanted):
        wanted.progress.sources.clear()
        return await fetch(self, pieces, wanted)

    monkeypatch.setattr(Replicas, "fetch", forgetting)
