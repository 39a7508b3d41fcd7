"""The log format of all paramserver processes: `2026-12-18T21:46:43.727Z INFO paramserver: ...`.

Times are in UTC, so that logs from machines in different time zones can be merged. Each message is escaped so that it
stays on one line. This module must not import anything that is slow to load.
"""

from __future__ import annotations

import logging
import sys
from datetime import UTC, datetime
from typing import NoReturn

from paramserver.text import escape


class LogFormatter(logging.Formatter):
    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(name)s: %(message)s")

    def formatTime(self, record: logging.LogRecord, datefmt: str | None = None) -> str:
        date = datetime.fromtimestamp(record.created, UTC).replace(tzinfo=None)
        return f"{date.isoformat(timespec='milliseconds')}Z"

    def formatMessage(self, record: logging.LogRecord) -> str:
        record.message = escape(record.message, None)
        return super().formatMessage(record)

    def formatException(self, error: object) -> str:
        """Format a traceback with every line indented, so that no line can be mistaken for a log record."""
        text = super().formatException(error)  # type: ignore[arg-type]
        return "\n".join(f"  {escape(line, None)}" for line in text.splitlines())


def log_to_stderr() -> None:
    """Send this process's log records of level INFO and above to standard error."""
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(LogFormatter())
    logging.basicConfig(level=logging.INFO, handlers=[handler])


def end_process(error: BaseException) -> NoReturn:
    """Exit after a fatal error as the consensus runtime does, but begin the error line with a timestamp."""
    from paramserver.consensus.runtime.threads import fatal

    sys.stderr.write(f"{now()} ")
    fatal.end_process(error)


def now() -> str:
    """Return the current time in the log's format, for lines that are printed instead of logged."""
    return LogFormatter().formatTime(logging.makeLogRecord({}))
