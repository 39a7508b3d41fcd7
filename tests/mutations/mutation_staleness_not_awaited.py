"""A leader returns weights as soon as the rank's own push is applied."""

import pytest

from paramserver.server.shard.leader.async_pushes import AsyncPushes

NAME = "staleness_not_awaited"
HAZARD = "39: SSP returns weights that are too stale (Y3)"
CAUGHT_BY = [
    "tests/simulation/test_simulation_async.py::test_ssp_reaches_its_limit_and_never_exceeds_it",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(AsyncPushes, "_is_due", lambda self, step, slowest: True)
