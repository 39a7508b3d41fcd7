"""A client's retries have no deadline."""

import pytest

from paramserver.worker.transport.retry import Budget

NAME = "retry_for_ever"
HAZARD = "32: clients retry forever"
CAUGHT_BY = [
    "tests/unit/worker/test_worker_routing.py::test_time_budget_limits_each_attempt_and_then_expires",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Budget, "expired", property(lambda self: False))
    monkeypatch.setattr(Budget, "remaining_s", property(lambda self: self.timeout_s))
