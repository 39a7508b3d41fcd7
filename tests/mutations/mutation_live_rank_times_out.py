"""A default timeout ignores that the awaited rank holds its lease."""

import pytest

from paramserver.worker.transport import retry

NAME = "live_rank_times_out"
HAZARD = "38: a long evaluation on one rank fails the others (S33)"
CAUGHT_BY = [
    "tests/simulation/api/test_api_loop_ends.py::test_a_call_waits_for_a_live_rank_and_names_it",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "PEER_WAIT_S", 0.0)
