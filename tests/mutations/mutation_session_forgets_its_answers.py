"""Sessions do not store responses, so a retried command is executed again."""

import pytest

from paramserver.server.catalogue.sessions import CommandResult, SessionRecord

NAME = "session_forgets_its_answers"
HAZARD = "31: the metadata group applies a retried command twice"
CAUGHT_BY = [
    "tests/paper/test_paper_sessions.py::test_6_3_a_command_in_the_log_twice_is_executed_once",
    "tests/paper/test_paper_sessions.py::test_6_3_the_state_machine_keeps_the_response_and_gives_it_again",
    "tests/unit/server/catalogue/test_catalogue_machine.py::test_a_command_sent_again_has_no_second_effect",
]


def remembers_nothing(self: SessionRecord, sequence: int) -> CommandResult | None:
    return None


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SessionRecord, "answered", remembers_nothing)
