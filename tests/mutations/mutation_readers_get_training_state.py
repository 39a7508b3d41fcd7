"""A reader's token may fetch all that a pull can return."""

import pytest

from paramserver.server.security import readers

NAME = "readers_get_training_state"
HAZARD = "61: a reader's token fetches training state (A2)"
CAUGHT_BY = [
    "tests/process/test_process_reader_tokens.py::test_a_reader_gets_no_optimizer_state",
    "tests/process/test_process_reader_tokens.py::test_a_reader_gets_no_shared_state",
    "tests/process/test_process_reader_tokens.py::test_a_reader_gets_no_published_state",
]
IN_SUBPROCESSES = True


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "is_reader", lambda: False)
