"""The health check counts a voter that is far behind."""

import pytest

from paramserver.server.observe import redundancy

NAME = "lagging_voter_counts_as_current"
HAZARD = "57: the strict health check passes although a group depends on two servers (I11)"
CAUGHT_BY = [
    "tests/unit/cli/test_cli_health.py::test_a_lagging_voter_fails_the_checks_that_need_it",
]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    why_not_ready = redundancy._why_not_ready

    def unless_behind(*arguments):
        cause = why_not_ready(*arguments)
        return "" if "behind" in cause else cause

    monkeypatch.setattr(redundancy, "_why_not_ready", unless_behind)
