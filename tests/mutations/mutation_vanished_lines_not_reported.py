"""A stream passes the unread lines of a deleted file without reporting them."""

import pytest

from paramserver.worker.api.streams.file_reader import FileReader

NAME = "vanished_lines_not_reported"
HAZARD = "39: lines that vanished before they were read are lost silently"
CAUGHT_BY = ["tests/simulation/api/test_api_stream_files.py::test_lines_that_vanish_unread_are_reported"]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FileReader, "_report_unread", lambda *_: None)
