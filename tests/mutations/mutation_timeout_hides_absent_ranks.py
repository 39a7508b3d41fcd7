"""The error of a step that has timed out does not mention the ranks that it waits for."""

import pytest

from paramserver.worker.push.engine import Engine

NAME = "timeout_hides_absent_ranks"
HAZARD = "32: a worker waits for an absent rank, and nothing reports why"
CAUGHT_BY = [
    "tests/bad_input/test_bad_api_calls.py::test_step_timeout_points_to_absent_ranks",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Engine, "_why_incomplete", lambda self, flight, waiting: [])
