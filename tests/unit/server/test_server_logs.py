"""The server's log format: UTC timestamps and one line per message."""

from __future__ import annotations

import logging
import re
import sys

import pytest

from paramserver.consensus.storage.errors import EXIT_STORAGE_FAILED, StorageFailed
from paramserver.logs import LogFormatter, end_process, now


def record(message: str, *arguments: object, error: bool = False) -> logging.LogRecord:
    log_record = logging.makeLogRecord(
        {"name": "paramserver", "levelname": "INFO", "msg": message, "args": arguments, "created": 1797630403.7279}
    )
    log_record.exc_info = sys.exc_info() if error else None
    return log_record


def test_log_line_starts_with_a_utc_timestamp() -> None:
    assert LogFormatter().format(record("up")) == "2026-12-18T21:46:43.727Z INFO paramserver: up"
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", now())


def test_untrusted_text_cannot_forge_a_log_line() -> None:
    """Newlines and terminal escapes in a model name do not reach the log. Traceback lines are indented."""
    shown = LogFormatter().format(record("model %s is open", "a\n2026-12-18T21:46:43.727Z INFO paramserver: \x1b[2J"))
    assert shown.count("\n") == 0
    assert "\x1b" not in shown
    try:
        raise ValueError("first\n2026 second \x1b")
    except ValueError:
        first, *rest = LogFormatter().format(record("failed", error=True)).splitlines()
    assert first.endswith("failed")
    assert all(line.startswith("  ") for line in rest)
    assert "\x1b" not in "".join(rest)


def test_fatal_error_is_timestamped_and_sets_the_exit_code(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    codes: list[int] = []
    monkeypatch.setattr("os._exit", codes.append)
    end_process(StorageFailed("syncing the log: EIO"))
    assert codes == [EXIT_STORAGE_FAILED]
    assert re.match(r"\d{4}-\d\d-\d\dT[\d:.]+Z fatal: storage failed", capsys.readouterr().err)
