"""A server reads `bounded_ms = 0` as a generous limit, although it asks for a linearizable read."""

import pytest

from paramserver.server.rpc.reader import ReaderService

NAME = "read_by_name_is_not_linearizable"
HAZARD = "15: a server that was cut off serves old rows to `GetRows`"
CAUGHT_BY = [
    "tests/simulation/api/test_api_reader.py::test_concurrent_reads_include_every_acknowledged_push",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    serve = ReaderService._serve

    def with_default_limit(self, request, *others):
        request.bounded_ms = request.bounded_ms or 60_000
        return serve(self, request, *others)

    monkeypatch.setattr(ReaderService, "_serve", with_default_limit)
