"""Sessions do not store responses, so a retried command is executed again."""

import pytest

from paramserver.server.catalogue.sessions import CommandResult, SessionRecord

NAME = "session_forgets_its_answers"
HAZARD = "31: the metadata group applies a retried command twice"
CAUGHT_BY = [
    "tests/paper/test_paper_sessions.py::test_6_3_a_command_in_the_log_twice_is_executed_once",
    "tests/paper/test_paper_sessions.py::test_6_3_retried_command_returns_the_stored_response",
    "tests/unit/server/catalogue/test_catalogue_machine.py::test_retried_command_returns_first_result_without_reapplying",
]


def remembers_nothing(self: SessionRecord, sequence: int) -> CommandResult | None:
    return None


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SessionRecord, "answered", remembers_nothing)
