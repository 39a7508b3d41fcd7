"""A worker returns to a rank that another worker has held meanwhile, and takes that worker's push for its own."""

import pytest

from paramserver.worker.cluster.rank_lease import RankLease

NAME = "successor_goes_unnoticed"
HAZARD = "39: a push is taken for a duplicate of another worker's push (S27)"
CAUGHT_BY = ["tests/simulation/api/test_api_positions.py::test_worker_that_returns_after_a_successor_gets_an_error"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(RankLease, "_check_successor", lambda self: None)
